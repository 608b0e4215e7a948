//! The caller of the current request, kept in a task-local so that handlers need not pass it on.

use std::future::Future;
use std::sync::{Arc, OnceLock};

use drover_proto::Method;
use drover_proto::v1::Role;
use drover_types::{DomainId, TenantId};

use crate::model::{ConsoleRecord, TokenRecord};
use crate::workflows::account::action::Command;

tokio::task_local! {
    static CALLER: Arc<Caller>;
}

/// The authenticated identity of a caller.
#[derive(Clone, Debug)]
pub(in crate::api) enum Identity {
    /// No token.
    Anonymous,
    /// The token from `--admin-token-file`.
    Configured,
    /// A valid stored token.
    Token(Box<TokenRecord>),
    /// A token from a sign-on link, with a tenant's permissions on one domain or on all.
    Console(ConsoleRecord),
}

impl Identity {
    pub(in crate::api) fn role(&self) -> Option<Role> {
        match self {
            Self::Anonymous => None,
            Self::Configured => Some(Role::Administrator),
            Self::Token(token) => Some(token.role()),
            Self::Console(_) => Some(Role::Tenant),
        }
    }

    /// The key under which limits count all tokens and console links of one tenant; `None` for
    /// staff.
    pub(in crate::api) fn customer(&self) -> Option<String> {
        match self {
            Self::Token(token) if token.role() == Role::Tenant => {
                Some(TenantId::name_of(&token.tenant))
            }
            Self::Console(link) if link.tenant.is_empty() => Some(link.domain_id().name()),
            Self::Console(link) => Some(TenantId::name_of(&link.tenant)),
            _ => None,
        }
    }

    /// The token's name in error messages.
    pub(in crate::api) fn id(&self) -> &str {
        match self {
            Self::Anonymous => "",
            Self::Configured => "from --admin-token-file",
            Self::Token(token) => &token.id,
            Self::Console(_) => "from a sign-on link",
        }
    }
}

/// A call that is being served.
#[derive(Clone, Debug)]
pub(in crate::api) struct Caller {
    pub(in crate::api) method: Method,
    pub(in crate::api) identity: Identity,
    /// The caller's IP address, followed by those of the controllers that forwarded the call.
    pub(in crate::api) address: String,
    /// The command of the Hetzner-compatible API that has caused the call.
    pub(in crate::api) command: Command,
    /// The domain whose console, screen or snapshot the call streams.
    pub(in crate::api) held: OnceLock<HeldDomain>,
    /// Set once the handler has taken the request's id.
    pub(in crate::api) took_request_id: OnceLock<()>,
    /// The error that has ended one direction of the call's stream.
    pub(in crate::api) revoked: OnceLock<tonic::Status>,
}

#[derive(Clone, Debug)]
pub(in crate::api) struct HeldDomain {
    pub(in crate::api) id: DomainId,
    pub(in crate::api) uid: String,
}

impl Caller {
    pub(in crate::api) fn new(method: Method, identity: Identity, address: String) -> Self {
        Self {
            method,
            identity,
            address,
            command: Command::default(),
            held: OnceLock::new(),
            took_request_id: OnceLock::new(),
            revoked: OnceLock::new(),
        }
    }
}

/// Ties the caller's stream to a domain: it ends when a tenant loses the domain or is suspended.
pub(in crate::api) fn hold(id: &DomainId, uid: &str) {
    if let Some(caller) = current() {
        // A call has one domain.
        caller.held.get_or_init(|| HeldDomain { id: id.clone(), uid: uid.to_owned() });
    }
}

/// Runs `call` with `caller` as the current caller.
pub(in crate::api) fn scope<F: Future>(
    caller: Arc<Caller>,
    call: F,
) -> impl Future<Output = F::Output> {
    CALLER.scope(caller, call)
}

/// The caller; `None` in the controller's background tasks.
pub(in crate::api) fn current() -> Option<Arc<Caller>> {
    CALLER.try_with(Arc::clone).ok()
}

/// The caller's role; `None` without a caller or a token.
pub(in crate::api) fn role() -> Option<Role> {
    current().and_then(|caller| caller.identity.role())
}

/// The hash of the token from which a credential that the caller creates descends: its own, or the one
/// that created its sign-on link. Empty if that token has no row.
pub(in crate::api) fn made_by() -> String {
    match current().as_deref().map(|caller| &caller.identity) {
        Some(Identity::Token(token)) => token.hash.clone(),
        Some(Identity::Console(link)) => link.made_by.clone(),
        _ => String::new(),
    }
}

/// Runs a spawned task on behalf of `caller`.
pub(in crate::api) async fn with_caller<F: Future>(
    caller: Option<Arc<Caller>>,
    work: F,
) -> F::Output {
    match caller {
        Some(caller) => CALLER.scope(caller, work).await,
        None => work.await,
    }
}
