//! Handlers of `drover.v1.SignInService`.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::Method;
use drover_proto::v1::sign_in_service_server::SignInService;
use drover_proto::v1::{
    BeginSignInRequest, BeginSignInResponse, ConsoleLink, CreateTenantLinkRequest,
    DeleteOidcProviderRequest, DeleteOidcProviderResponse, FinishSignInRequest,
    FinishSignInResponse, GetOidcProviderRequest, GetSignInOptionsRequest, OidcProvider, Role,
    SetOidcProviderRequest, SignInOptions, SignOutRequest, SignOutResponse,
};
use drover_types::{Reason, TokenId, to_line};
use openidconnect::RedirectUrl;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};
use tonic_types::ErrorDetails;

use crate::api::access::caller::{self, Caller, Identity};
use crate::api::access::{TOKEN_PREFIX, hash, limited};
use crate::api::errors::{invalid, with};
use crate::api::oidc::claims::Claims;
use crate::api::oidc::flow::{Failure, Provider};
use crate::api::oidc::settings;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::api::validate;
use crate::model::{ConsoleRecord, TokenRecord};
use crate::store::Txn;
use crate::workflows::sessions::{self, NewSession};
use crate::workflows::{Ids, RandomIds, tokens};

/// Sign-ins per second and address.
const SIGN_IN_RATE: u32 = 1;
/// Entra ID's codes have more than 1 KiB.
const CODE_BYTES_MAX: usize = 8 << 10;

#[tonic::async_trait]
impl SignInService for Service {
    async fn get_sign_in_options(
        &self,
        _request: Request<GetSignInOptionsRequest>,
    ) -> Result<Response<SignInOptions>, Status> {
        let provider = sessions::provider(&self.store.view());
        Ok(Response::new(SignInOptions {
            oidc: provider.is_some(),
            oidc_display_name: provider.map(|provider| provider.display_name).unwrap_or_default(),
        }))
    }

    async fn begin_sign_in(
        &self,
        request: Request<BeginSignInRequest>,
    ) -> Result<Response<BeginSignInResponse>, Status> {
        let (settings, redirect_url) = self.provider_for(&request.get_ref().redirect_url)?;
        self.rate_limits.take_by_address(SIGN_IN_RATE)?;
        let provider = self.sign_ins.providers.get(&settings).await?;
        Ok(Response::new(provider.begin(redirect_url)))
    }

    async fn finish_sign_in(
        &self,
        request: Request<FinishSignInRequest>,
    ) -> Result<Response<FinishSignInResponse>, Status> {
        let request = request.into_inner();
        let (settings, redirect_url) = self.provider_for(&request.redirect_url)?;
        check_secrets(&request)?;
        self.rate_limits.take_by_address(SIGN_IN_RATE)?;
        let busy = |_| limited("too many sign-ins are in progress", Duration::from_secs(1));
        let _permit = self.sign_ins.exchanges.try_acquire().map_err(busy)?;
        let claims = Box::pin(self.authenticate(&settings, redirect_url, &request)).await;
        let claims =
            claims.map_err(Status::from).inspect_err(|e| self.audit_refused_sign_in(None, e))?;
        let person = claims.person();
        let started = match claims.role(&settings) {
            Some(role) => self.start_session(&settings, &person, role).await,
            None => Err(without_role(&claims, &settings.groups_claim)),
        };
        started.map(Response::new).inspect_err(|e| self.audit_refused_sign_in(Some(&person), e))
    }

    async fn sign_out(
        &self,
        _request: Request<SignOutRequest>,
    ) -> Result<Response<SignOutResponse>, Status> {
        let identity = caller::current().map(|caller| caller.identity.clone());
        self.decide_always(Instant::now() + CALL_WAIT, |cx, view| {
            let txn = match &identity {
                Some(Identity::Token(token)) if tokens::is_session(token) => {
                    view.get(&token.hash).map(|row| tokens::revoke_row(cx, &row).0)
                }
                Some(Identity::Console(link)) => view
                    .get::<ConsoleRecord>(&link.id)
                    .map(|row| Txn::new().unchanged(&row).delete::<ConsoleRecord>(&link.id)),
                _ => None,
            };
            Ok((txn.unwrap_or_default(), ()))
        })
        .await?;
        Ok(Response::new(SignOutResponse {}))
    }

    async fn create_tenant_link(
        &self,
        request: Request<CreateTenantLinkRequest>,
    ) -> Result<Response<ConsoleLink>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::tenant_id("name", &request.name)?;
        self.create_link_to_tenant(&call, &id).await.map(Response::new)
    }

    async fn get_oidc_provider(
        &self,
        _request: Request<GetOidcProviderRequest>,
    ) -> Result<Response<OidcProvider>, Status> {
        let settings = sessions::provider(&self.read().await?).unwrap_or_default();
        Ok(Response::new(without_secret(settings)))
    }

    async fn set_oidc_provider(
        &self,
        request: Request<SetOidcProviderRequest>,
    ) -> Result<Response<OidcProvider>, Status> {
        let (call, request) = Call::split(request)?;
        let (given, view) = (request.provider.unwrap_or_default(), self.read().await?);
        let check =
            |view: &_| settings::check(&given, &sessions::provider(view).unwrap_or_default());
        if !call.is_done(&view)? {
            Box::pin(Provider::discover(check(&view)?)).await?;
        }
        let stored = self.answer_once(&call, |cx, view| {
            let settings = check(view)?;
            Ok((sessions::set_provider(cx, view, &settings), without_secret(settings)))
        });
        Ok(Response::new(stored.await?))
    }

    async fn delete_oidc_provider(
        &self,
        request: Request<DeleteOidcProviderRequest>,
    ) -> Result<Response<DeleteOidcProviderResponse>, Status> {
        let (call, _) = Call::split(request)?;
        self.answer_once(&call, |cx, view| Ok((sessions::delete_provider(cx, view), ()))).await?;
        Ok(Response::new(DeleteOidcProviderResponse {}))
    }
}

impl Service {
    /// The provider's settings, if `redirect_url` is one of them. Callers need no token, so this
    /// reads the leader's rows without a round of Raft messages.
    fn provider_for(&self, redirect_url: &str) -> Result<(OidcProvider, RedirectUrl), Status> {
        let Some(settings) = sessions::provider(&self.store.view()) else {
            let message = "no identity provider is configured: sign in with a token";
            return Err(error(
                Code::FailedPrecondition,
                Reason::NoIdentityProvider,
                message.into(),
            ));
        };
        let url = settings.redirect_urls.iter().find(|url| *url == redirect_url);
        let url = url.and_then(|url| RedirectUrl::new(url.clone()).ok()).ok_or_else(|| {
            let expected =
                "an address of the web UI that is listed in the provider's redirect_urls";
            invalid("redirect_url", redirect_url, expected)
        })?;
        Ok((settings, url))
    }

    async fn authenticate(
        &self,
        settings: &OidcProvider,
        redirect_url: RedirectUrl,
        request: &FinishSignInRequest,
    ) -> Result<Claims, Failure> {
        let mut provider = self.sign_ins.providers.get(settings).await?;
        let tokens = provider.exchange(redirect_url, &request.code, &request.verifier).await?;
        // The provider may have rotated its keys. Only a valid code leads here.
        if provider.lacks_key(&tokens, &request.verifier) {
            provider = self.sign_ins.providers.refresh(settings).await?;
        }
        provider.claims(&tokens, &request.verifier).await
    }

    async fn start_session(
        &self,
        settings: &OidcProvider,
        person: &str,
        role: Role,
    ) -> Result<FinishSignInResponse, Status> {
        let token = format!("{TOKEN_PREFIX}{}", RandomIds.token());
        let id = TokenId::trusted(&format!("session-{:.12}", RandomIds.token()));
        let new = NewSession { id, hash: hash(&token), person: person.to_owned(), role };
        // The audit entry of the transaction names the new session as its caller.
        let (id, person) = (new.id.to_string(), new.person.clone());
        let session = TokenRecord { id, person, role: role.into(), ..TokenRecord::default() };
        let address = caller::current().map(|caller| caller.address.clone()).unwrap_or_default();
        let caller = Caller::new(Method::FinishSignIn, Identity::Token(Box::new(session)), address);
        // Staff must be able to sign in while the cluster recovers from a restore.
        let started = self.decide_always(Instant::now() + CALL_WAIT, |cx, view| {
            Ok(sessions::start(cx, view, settings, &new)?)
        });
        let (_, record) = caller::with_caller(Some(Arc::new(caller)), started).await?;
        Ok(FinishSignInResponse { token, expire_time: record.expire_time })
    }
}

fn check_secrets(request: &FinishSignInRequest) -> Result<(), Status> {
    for (field, text, lengths, expected) in [
        ("code", &request.code, 1..=CODE_BYTES_MAX, "the code parameter of the redirect"),
        // RFC 7636, section 4.1.
        ("verifier", &request.verifier, 43..=128, "the verifier from BeginSignIn"),
    ] {
        if !lengths.contains(&text.len()) {
            return Err(invalid(field, &format!("{} bytes", text.len()), expected).into());
        }
    }
    Ok(())
}

fn without_secret(settings: OidcProvider) -> OidcProvider {
    OidcProvider { client_secret: String::new(), ..settings }
}

fn error(code: Code, reason: Reason, message: String) -> Status {
    with(code, message, reason, ErrorDetails::new())
}

fn without_role(claims: &Claims, groups_claim: &str) -> Status {
    let cause = match claims.has(groups_claim) {
        true => "is in no group that has a role here".to_owned(),
        false => {
            format!(
                "has no role, because the identity provider sent no claim {groups_claim:?}, which may need a scope of its own"
            )
        }
    };
    let message = format!("{} {cause}: ask an administrator for access", claims.person());
    error(Code::PermissionDenied, Reason::SignInNoRole, message)
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Unusable(cause) => {
                let message = format!("the identity provider cannot be used: {}", to_line(&cause));
                error(Code::FailedPrecondition, Reason::IdentityProviderUnusable, message)
            }
            Failure::Rejected(cause) => {
                let message = format!("the sign-in failed ({}): sign in again", to_line(&cause));
                error(Code::Unauthenticated, Reason::SignInFailed, message)
            }
        }
    }
}
