//! Creates and redeems sign-on links.

use drover_proto::v1::{ConsoleLink, RedeemConsoleLinkResponse};
use drover_types::{DomainId, TenantId};
use tokio::time::Instant;
use tonic::Status;

use crate::api::access::sign_on::{domain_name, is_valid};
use crate::api::access::{TOKEN_PREFIX, caller, hash, refusals};
use crate::api::errors::invalid;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::model::{ConsoleRecord, tenant_of};
use crate::store::Txn;
use crate::version::ClusterVersion;
use crate::workflows::{Context, Refusal, known_tenant, require_version, timestamp};

const LINK_MS: i64 = 5 * 60_000;
const TOKEN_MS: i64 = 60 * 60_000;

/// Creates a link to the tenant and domain in `target`.
fn new_link(cx: &Context<'_>, target: ConsoleRecord) -> (Txn, ConsoleLink) {
    let made_by = caller::made_by();
    let secret = cx.ids.token();
    let expire_clock_ms = cx.clock_ms() + LINK_MS;
    let record = ConsoleRecord { id: hash(&secret), expire_clock_ms, made_by, ..target };
    let link = ConsoleLink {
        path: format!("/#link={secret}"),
        expire_time: Some(timestamp(cx.now.wall_ms + LINK_MS)),
    };
    (Txn::new().term_is(cx.term).put(&record), link)
}

impl Service {
    pub(in crate::api) async fn create_link(
        &self,
        call: &Call,
        id: &DomainId,
    ) -> Result<ConsoleLink, Status> {
        let made = self.answer_once(call, |cx, _| {
            let row = cx.world.domains.get(id);
            let domain = &row.ok_or_else(|| Refusal::NotFound { name: id.name() })?.value;
            let target = ConsoleRecord {
                domain: domain.id.clone(),
                domain_uid: domain.uid.clone(),
                tenant: tenant_of(domain).to_owned(),
                ..ConsoleRecord::default()
            };
            Ok(new_link(cx, target))
        });
        Ok(made.await?)
    }

    pub(in crate::api) async fn create_link_to_tenant(
        &self,
        call: &Call,
        id: &TenantId,
    ) -> Result<ConsoleLink, Status> {
        let made = self.answer_once(call, |cx, _| {
            let tenant = known_tenant(cx.world, id)?;
            let (txn, link) =
                new_link(cx, ConsoleRecord { tenant: id.to_string(), ..ConsoleRecord::default() });
            // An older leader would treat it as a link to a domain that does not exist.
            Ok((require_version(cx, ClusterVersion::SelfService, txn.unchanged(tenant))?, link))
        });
        Ok(made.await?)
    }

    pub(in crate::api) async fn redeem_link(
        &self,
        secret: &str,
    ) -> Result<RedeemConsoleLinkResponse, Status> {
        if secret.is_empty() {
            return Err(invalid("secret", "", "the text after #link= in the sign-on link").into());
        }
        let key = hash(secret);
        // This call is unauthenticated, so reject wrong guesses cheaply.
        self.store.view().get::<ConsoleRecord>(&key).ok_or_else(refusals::link_ended)?;
        let redeemed = self.decide(Instant::now() + CALL_WAIT, |cx, view| {
            let row = view
                .get::<ConsoleRecord>(&key)
                .filter(|row| !row.value.is_redeemed && is_valid(view, &row.value, cx.now));
            let Some(row) = row else { return Ok((Txn::new(), None)) };
            let token = format!("{TOKEN_PREFIX}{}", cx.ids.token());
            let record = ConsoleRecord {
                id: hash(&token),
                is_redeemed: true,
                expire_clock_ms: cx.clock_ms() + TOKEN_MS,
                ..row.value.clone()
            };
            let (domain, expire_time) =
                (domain_name(&record), Some(timestamp(cx.now.wall_ms + TOKEN_MS)));
            let txn = Txn::new().unchanged(&row).delete::<ConsoleRecord>(&key).put(&record);
            Ok((txn, Some(RedeemConsoleLinkResponse { token, domain, expire_time })))
        });
        redeemed.await?.1.ok_or_else(refusals::link_ended)
    }
}
