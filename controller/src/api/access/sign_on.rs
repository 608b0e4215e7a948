//! Single sign-on for billing systems: one-time links that open one domain in the web UI.
//!
//! The link's secret is exchanged for a token with a tenant's permissions on that domain only. Both
//! become invalid together with the token that created the link.

use drover_proto::v1::{ConsoleLink, RedeemConsoleLinkResponse};
use drover_types::DomainId;
use tokio::time::Instant;
use tonic::Status;

use super::caller::{Identity, current};
use super::{TOKEN_PREFIX, hash, refusals};
use crate::api::errors::invalid;
use crate::api::requests::Call;
use crate::api::service::{CALL_WAIT, Service};
use crate::model::{ConsoleRecord, TokenRecord, tenant_of};
use crate::store::{Txn, View};
use crate::workflows::tokens::{Validity, validity};
use crate::workflows::{Refusal, timestamp};

const LINK_MS: i64 = 5 * 60_000;
const TOKEN_MS: i64 = 60 * 60_000;

pub(super) fn is_valid(view: &View, link: &ConsoleRecord, clock_ms: i64) -> bool {
    let maker = view.get::<TokenRecord>(&link.made_by);
    let may = link.made_by.is_empty()
        || maker.is_some_and(|row| validity(&row.value, clock_ms) == Validity::Valid);
    may && clock_ms < link.expire_clock_ms
}

impl Service {
    pub(in crate::api) async fn create_link(
        &self,
        call: &Call,
        id: &DomainId,
    ) -> Result<ConsoleLink, Status> {
        let made_by = match current().as_deref().map(|caller| &caller.identity) {
            Some(Identity::Token(token)) => token.hash.clone(),
            // Otherwise a session could extend itself indefinitely.
            Some(Identity::Console(_)) => return Err(refusals::link_from_link()),
            _ => String::new(),
        };
        let made = self.answer_once(call, |cx, _| {
            let domain = &cx
                .world
                .domains
                .get(id)
                .ok_or_else(|| Refusal::NotFound { name: id.name() })?
                .value;
            let secret = cx.ids.token();
            let record = ConsoleRecord {
                id: hash(&secret),
                domain: domain.id.clone(),
                domain_uid: domain.uid.clone(),
                tenant: tenant_of(domain).to_owned(),
                is_redeemed: false,
                expire_clock_ms: cx.clock_ms() + LINK_MS,
                made_by: made_by.clone(),
            };
            let link = ConsoleLink {
                path: format!("/#link={secret}"),
                expire_time: Some(timestamp(cx.now.wall_ms + LINK_MS)),
            };
            Ok((Txn::new().term_is(cx.term).put(&record), link))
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
                .filter(|row| !row.value.is_redeemed && is_valid(view, &row.value, cx.clock_ms()));
            let Some(row) = row else { return Ok((Txn::new(), None)) };
            let token = format!("{TOKEN_PREFIX}{}", cx.ids.token());
            let record = ConsoleRecord {
                id: hash(&token),
                is_redeemed: true,
                expire_clock_ms: cx.clock_ms() + TOKEN_MS,
                ..row.value.clone()
            };
            let (domain, expire_time) =
                (format!("domains/{}", record.domain), Some(timestamp(cx.now.wall_ms + TOKEN_MS)));
            let txn = Txn::new().unchanged(&row).delete::<ConsoleRecord>(&key).put(&record);
            Ok((txn, Some(RedeemConsoleLinkResponse { token, domain, expire_time })))
        });
        redeemed.await?.1.ok_or_else(refusals::link_ended)
    }
}
