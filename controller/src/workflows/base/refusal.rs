//! The errors with which workflows reject a request. Each message names the resource or field, its
//! state or value, and the accepted alternative. The API maps each variant to one gRPC status.

use drover_types::{FieldError, Reason, format_size};

use crate::model::AgentFeature;
use crate::scheduler::{NoRoom, Resources, vcpus};

/// A request that was refused. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// A field of the request has a value that is not accepted.
    #[error("{field}: {value:?} is not accepted: expected {expected}")]
    Invalid {
        /// Its path in the request: `domain.spec.vcpus`.
        field: String,
        /// The rejected value.
        value: String,
        /// A description of the accepted values.
        expected: String,
    },
    /// The caller's role may make the call, but not with this value.
    #[error("{field}: {message}")]
    Forbidden {
        /// Its path in the request.
        field: String,
        /// The required role, and an alternative.
        message: String,
    },
    /// The resource does not exist.
    #[error("{name} does not exist")]
    NotFound {
        /// Its name.
        name: String,
    },
    /// A resource of this name exists already.
    #[error("{name} already exists")]
    AlreadyExists {
        /// Its name.
        name: String,
    },
    /// An operation holds the resource.
    #[error(
        "operations/{operation} is in progress on {name}: wait for it{}",
        if *cancellable { " or cancel it" } else { " (it cannot be cancelled)" }
    )]
    Busy {
        /// The resource.
        name: String,
        /// The operation that holds it, a bare uuid.
        operation: String,
        /// Whether the operation can be cancelled.
        cancellable: bool,
    },
    /// The resource's state does not allow the request.
    #[error("{}", message.text)]
    Precondition {
        /// The resource.
        subject: String,
        /// The machine-readable reason.
        reason: Reason,
        /// The human-readable message.
        message: Explanation,
    },
    /// The resource has changed since the caller read it.
    #[error("{name} has changed: its etag is {etag}, not {given}")]
    Changed {
        /// The resource.
        name: String,
        /// The etag in the request.
        given: String,
        /// The current etag.
        etag: String,
    },
    /// The request exceeds a tenant's quota or a plan's limit.
    #[error("{message}")]
    Quota {
        /// The tenant or the domain.
        subject: String,
        /// The human-readable message.
        message: String,
    },
    /// Another resource has the external id.
    #[error("external_id: {name} already uses {external_id:?}")]
    ExternalIdTaken {
        /// The conflicting resource.
        name: String,
        /// The requested external id.
        external_id: String,
    },
    /// The domain's current node lacks capacity.
    #[error(
        "{name} is on {node}, which lacks capacity: {reason}; migrate the domain to another node \
         first"
    )]
    NoRoomThere {
        /// The domain.
        name: String,
        /// Its node.
        node: String,
        /// The missing resources.
        reason: String,
    },
    /// No node can accept the request.
    #[error(
        "no node is available for {}: {}", describe_resources(*needs), no_room.reasons()
    )]
    NoRoom {
        /// The requested resources.
        needs: Resources,
        /// The reason each node was rejected.
        no_room: NoRoom,
    },
}

/// The texts of a refusal. One that is made from a string has none for tenants, who then get a
/// general text for its [`Reason`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The text for staff.
    pub text: String,
    /// A text that names no node, capacity or other tenant.
    pub for_tenants: Option<String>,
}

impl<T: Into<String>> From<T> for Explanation {
    fn from(text: T) -> Self {
        Self { text: text.into(), for_tenants: None }
    }
}

impl Refusal {
    /// The state of `subject` does not allow the request. The message is for staff.
    #[must_use]
    pub fn precondition(subject: String, reason: Reason, message: String) -> Self {
        Self::Precondition { subject, reason, message: message.into() }
    }

    /// Like [`Refusal::precondition`], with a message that tenants may read too.
    pub(crate) fn for_everyone(subject: String, reason: Reason, message: String) -> Self {
        Self::precondition(subject, reason, message.clone()).for_tenants(message)
    }

    /// Sets the text that tenants get for a failed precondition.
    #[must_use]
    pub(crate) fn for_tenants(mut self, text: String) -> Self {
        if let Self::Precondition { message, .. } = &mut self {
            message.for_tenants = Some(text);
        }
        self
    }

    /// The text for tenants, if there is a specific one.
    pub(crate) fn tenant_text(&self) -> Option<&str> {
        match self {
            Self::Precondition { message, .. } => message.for_tenants.as_deref(),
            _ => None,
        }
    }

    /// The request about `subject` needs a feature that the node with this id lacks.
    pub(crate) fn agent_too_old(subject: String, node: &str, feature: AgentFeature) -> Self {
        let message = format!("nodes/{node} {}", feature.missing());
        Self::precondition(subject, Reason::AgentTooOld, message)
    }
}

impl From<FieldError> for Refusal {
    fn from(FieldError { field, value, accepted }: FieldError) -> Self {
        Self::Invalid { field, value, expected: accepted }
    }
}

/// Describes the requested vCPUs and memory.
fn describe_resources(needs: Resources) -> String {
    if needs == Resources::default() {
        return "the request".into();
    }
    format!("{} and {} of memory", vcpus(needs.vcpus), format_size(needs.memory_bytes))
}

/// Truncates text to at most `bytes_max` bytes, including a truncation marker.
#[must_use]
pub(crate) fn cut(text: &str, bytes_max: usize) -> String {
    const MARK: &str = " … (cut)";
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let end = text.floor_char_boundary(bytes_max.saturating_sub(MARK.len()));
    format!("{}{MARK}", &text[..end])
}
