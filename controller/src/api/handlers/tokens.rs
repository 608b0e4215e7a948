//! Handlers of `drover.v1.AccessService`: API tokens and the audit log.

use std::time::Duration;

use drover_proto::Method;
use drover_proto::v1::access_service_server::AccessService;
use drover_proto::v1::{
    CreateTokenRequest, CreateTokenResponse, ListAuditRequest, ListAuditResponse,
    ListTokensRequest, ListTokensResponse, RevokeTokenRequest, RevokedCredentials, Role,
    RotateTokenRequest, RotateTokenResponse, Token, WhoAmIRequest, WhoAmIResponse,
};
use drover_types::{TenantId, TokenId};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::audit_search;
use crate::api::access::caller::{Identity, current, made_by};
use crate::api::access::ordering;
use crate::api::access::rights::is_for_ordering;
use crate::api::access::rights::right;
use crate::api::access::tenancy::{SEPARATOR, whole_tenant};
use crate::api::access::{TOKEN_PREFIX, hash, sign_on};
use crate::api::errors::invalid;
use crate::api::page;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::api::validate::{at, duration};
use crate::model::TokenRecord;
use crate::store::{Versioned, View};
use crate::workflows::tokens::{self, NewToken, Rotation, Validity, validity};
use crate::workflows::{Ids, RandomIds, Refusal, tenant_tokens, timestamp};

/// The only length that the clients of the Hetzner-compatible API accept.
const ORDERING_SECRET_BYTES: usize = 64;
/// The maximum number of descendants that the response of a revocation names.
const NAMED_MAX: usize = 1000;
const LIFETIME_MIN: Duration = Duration::from_secs(60);
const LIFETIME_MAX: Duration = Duration::from_secs(10 * 366 * 24 * 3600);

#[tonic::async_trait]
impl AccessService for Service {
    async fn create_token(
        &self,
        request: Request<CreateTokenRequest>,
    ) -> Result<Response<CreateTokenResponse>, Status> {
        let mut request = request.into_inner();
        let (tenant, parent) = (own_tenant()?, own_token());
        if let Some(tenant) = &tenant {
            restrict(request.token.get_or_insert_default(), tenant, parent.as_ref())?;
        }
        let may_order = request.token.as_ref().is_some_and(|token| token.may_order);
        ordering::check_field(&self.view(), "token.may_order", may_order)?;
        let secret = new_secret(may_order);
        let new = check(&request, hash(&secret))?;
        let (_, record) = self
            .decide_always(Instant::now() + CALL_WAIT, |cx, view| {
                Ok(match &tenant {
                    Some(tenant) => tenant_tokens::create(cx, view, tenant, parent.as_ref(), &new)?,
                    None => tokens::create(cx, view, &new)?,
                })
            })
            .await?;
        let token = Some(self.present_token(&record));
        Ok(Response::new(CreateTokenResponse { token, secret }))
    }

    async fn list_tokens(
        &self,
        request: Request<ListTokensRequest>,
    ) -> Result<Response<ListTokensResponse>, Status> {
        let request = request.into_inner();
        let size = page::size(request.page_size);
        let after = page::after(&request.page_token, "tokens")?;
        let view = self.read().await?;
        let rows = match (own_tenant()?, request.ancestor.as_str()) {
            (Some(tenant), "") => tenant_tokens::list(&view, &tenant),
            (None, "") => view.all().collect(),
            (tenant, name) => {
                let id = TokenId::from_name(name).map_err(at("ancestor"))?;
                tokens::descendants(&view, &visible(&view, tenant.as_ref(), &id)?.value)
            }
        };
        let mut rows: Vec<TokenRecord> = rows.into_iter().map(|row| row.value).collect();
        rows.retain(|row| row.id > after);
        rows.sort_by(|a, b| a.id.cmp(&b.id));
        let (tokens, next_page_token) =
            page::fill(rows, size, "tokens", |row| row.id.clone(), |row| self.present_token(row));
        Ok(Response::new(ListTokensResponse { tokens, next_page_token }))
    }

    async fn revoke_token(
        &self,
        request: Request<RevokeTokenRequest>,
    ) -> Result<Response<Token>, Status> {
        let id = TokenId::from_name(&request.get_ref().name).map_err(at("name"))?;
        let tenant = own_tenant()?;
        let (mut also, deadline) = (RevokedCredentials::default(), Instant::now() + CALL_WAIT);
        loop {
            let decided = self.decide_always(deadline, |cx, view| {
                Ok(tokens::revoke(cx, view, &visible(view, tenant.as_ref(), &id)?))
            });
            let (_, revoked) = decided.await?;
            also.token_count += revoked.descendants.len() as u32;
            also.link_count += revoked.links;
            also.join_token_count += revoked.join_tokens;
            also.tokens.extend(revoked.descendants);
            also.tokens.sort();
            also.tokens.truncate(NAMED_MAX);
            if let Some(record) = revoked.token {
                let token = self.present_token(&record);
                return Ok(Response::new(Token { also_revoked: Some(also), ..token }));
            }
        }
    }

    async fn rotate_token(
        &self,
        request: Request<RotateTokenRequest>,
    ) -> Result<Response<RotateTokenResponse>, Status> {
        let id = TokenId::from_name(&request.get_ref().name).map_err(at("name"))?;
        let lifetime_ms = lifetime_ms(request.get_ref().lifetime.as_ref())?;
        let (tenant, parent) = (own_tenant()?, own_token());
        let decided = self.decide_always(Instant::now() + CALL_WAIT, |cx, view| {
            let row = visible(view, tenant.as_ref(), &id)?;
            ordering::check_field(view, "name", row.value.may_order)?;
            let secret = new_secret(row.value.may_order);
            let rotation = Rotation {
                hash: hash(&secret),
                lifetime_ms,
                creator: creator(),
                made_by: made_by(),
            };
            let (txn, record) = match tenant {
                Some(_) => tenant_tokens::rotate(cx, view, &row, parent.as_ref(), &rotation)?,
                None => tokens::rotate(cx, view, &row, &rotation)?,
            };
            Ok((txn, (record, secret)))
        });
        let (_, (record, secret)) = decided.await?;
        Ok(Response::new(RotateTokenResponse { token: Some(self.present_token(&record)), secret }))
    }

    async fn who_am_i(
        &self,
        _request: Request<WhoAmIRequest>,
    ) -> Result<Response<WhoAmIResponse>, Status> {
        let identity = current().map_or(Identity::Anonymous, |caller| caller.identity.clone());
        let (mut domain, now) = (String::new(), self.hub.now());
        let token = match &identity {
            Identity::Anonymous => None,
            Identity::Configured => {
                let role = Role::Administrator.into();
                Some(Token { role, valid: true, ..Token::default() })
            }
            Identity::Token(record) => Some(self.present_token(record)),
            Identity::Console(link) => {
                domain = sign_on::domain_name(link);
                Some(Token {
                    role: Role::Tenant.into(),
                    tenant: link.tenant.clone(),
                    expire_time: Some(timestamp(now.wall_ms + link.expire_clock_ms - now.clock_ms)),
                    valid: true,
                    ..Token::default()
                })
            }
        };
        let closed = self.is_closed();
        let role = token
            .as_ref()
            .map_or(if closed { Role::Unspecified } else { Role::Administrator }, Token::role);
        let may_order = ordering::may_order(&self.view());
        let methods = Method::ALL.iter().filter(|method| {
            right(**method).includes(role) && sign_on::restriction(&identity, **method).is_none()
                || may_order && is_for_ordering(**method)
        });
        let methods = methods.map(|method| method.name().to_owned()).collect();
        Ok(Response::new(WhoAmIResponse { token, closed, methods, domain }))
    }

    async fn list_audit(
        &self,
        request: Request<ListAuditRequest>,
    ) -> Result<Response<ListAuditResponse>, Status> {
        Ok(Response::new(audit_search::list(&self.read().await?, request.get_ref())?))
    }
}

fn own_tenant() -> Result<Option<TenantId>, Refusal> {
    Ok(whole_tenant()?.map(|id| TenantId::trusted(&id)))
}

/// The token with this id. A tenant finds only those that it has created.
fn visible(
    view: &View,
    tenant: Option<&TenantId>,
    id: &TokenId,
) -> Result<Versioned<TokenRecord>, Refusal> {
    let is_meant = |row: &Versioned<TokenRecord>| row.value.id == id.as_str();
    let row = match tenant {
        Some(tenant) => tenant_tokens::list(view, tenant).into_iter().find(is_meant),
        None => tokens::find(view, id),
    };
    row.ok_or_else(|| Refusal::NotFound { name: id.name() })
}

fn new_secret(may_order: bool) -> String {
    let mut secret = format!("{TOKEN_PREFIX}{}", RandomIds.token());
    if may_order {
        secret.truncate(ORDERING_SECRET_BYTES);
    }
    secret
}

fn own_token() -> Option<TokenRecord> {
    match &current()?.identity {
        Identity::Token(token) => Some(TokenRecord::clone(token)),
        _ => None,
    }
}

/// Checks a tenant's request for a token, and sets its role and tenant. The name must be in the
/// tenant's namespace: a conflict would reveal another token.
fn restrict(
    given: &mut Token,
    tenant: &TenantId,
    parent: Option<&TokenRecord>,
) -> Result<(), Refusal> {
    let prefix = format!("tokens/{tenant}{SEPARATOR}");
    if !given.name.starts_with(&prefix) {
        let expected = format!("{prefix}… (a tenant's token names start with the tenant id)");
        return Err(invalid("token.name", &given.name, &expected));
    }
    let rate = parent.map_or(0, |parent| parent.calls_per_second);
    for (field, is_permitted) in [
        ("token.role", [0, Role::Tenant.into()].contains(&given.role)),
        ("token.tenant", ["", tenant.as_str()].contains(&given.tenant.as_str())),
        ("token.calls_per_second", [0, rate].contains(&given.calls_per_second)),
    ] {
        if !is_permitted {
            let message = "a tenant's new token inherits this from the caller: omit it".into();
            return Err(Refusal::Forbidden { field: field.into(), message });
        }
    }
    (given.role, given.tenant) = (Role::Tenant.into(), tenant.to_string());
    Ok(())
}

fn check(request: &CreateTokenRequest, hash: String) -> Result<NewToken, Refusal> {
    let given = request.token.clone().unwrap_or_default();
    let id = TokenId::from_name(&given.name).map_err(at("token.name"))?;
    let role = Role::try_from(given.role).unwrap_or_default();
    let tenant = match (role, given.tenant.as_str()) {
        (Role::Unspecified, _) => {
            let expected = "a role: administrator, operator, support, billing or tenant";
            return Err(invalid("token.role", &given.role.to_string(), expected));
        }
        (Role::Tenant, tenant) if tenant.contains(SEPARATOR) => {
            return Err(invalid("token.tenant", tenant, "an id without consecutive dashes"));
        }
        (Role::Tenant, tenant) => Some(TenantId::parse(tenant).map_err(at("token.tenant"))?),
        (_, "") => None,
        (_, tenant) => {
            return Err(invalid(
                "token.tenant",
                tenant,
                "an empty value unless the role is tenant",
            ));
        }
    };
    let lifetime_ms = lifetime_ms(request.lifetime.as_ref())?;
    let Token { calls_per_second, may_order, .. } = given;
    if may_order && role != Role::Tenant {
        return Err(invalid("token.may_order", "true", "false unless the role is tenant"));
    }
    let (creator, made_by) = (creator(), made_by());
    Ok(NewToken {
        id,
        hash,
        role,
        tenant,
        lifetime_ms,
        calls_per_second,
        may_order,
        creator,
        made_by,
    })
}

fn lifetime_ms(given: Option<&prost_types::Duration>) -> Result<Option<i64>, Refusal> {
    if given.is_none() {
        return Ok(None);
    }
    let lifetime = duration("lifetime", given, Duration::ZERO, Duration::MAX)?;
    if !(LIFETIME_MIN..=LIFETIME_MAX).contains(&lifetime) {
        let value = format!("{} s", lifetime.as_secs());
        return Err(invalid("lifetime", &value, "1 minute to 10 years, or none"));
    }
    Ok(i64::try_from(lifetime.as_millis()).ok())
}

/// The caller, as the list of tokens shows it.
fn creator() -> String {
    match current().map(|caller| caller.identity.clone()) {
        Some(Identity::Token(token)) if tokens::is_session(&token) => token.person,
        Some(Identity::Token(token)) => token.name(),
        Some(Identity::Configured) => "--admin-token-file".to_owned(),
        _ => String::new(),
    }
}

impl Service {
    fn present_token(&self, record: &TokenRecord) -> Token {
        let is_staff = current().is_none_or(|caller| caller.identity.role() != Some(Role::Tenant));
        Token {
            creator: if is_staff { record.creator.clone() } else { String::new() },
            name: record.name(),
            role: record.role,
            tenant: record.tenant.clone(),
            create_time: record.create_time,
            expire_time: record.expire_time,
            revoke_time: record.revoke_time,
            last_use_time: record.last_use_time,
            calls_per_second: record.calls_per_second,
            valid: validity(record, self.hub.now()) == Validity::Valid,
            person: record.person.clone(),
            may_order: record.may_order,
            rotate_time: record.rotate_time,
            also_revoked: None,
        }
    }
}
