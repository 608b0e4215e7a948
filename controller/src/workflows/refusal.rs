//! Why a request is refused. Each message names the resource or field, its state or value, and what
//! would be accepted. The API turns each refusal into one gRPC status.

use drover_types::FieldError;

use crate::scheduler::{NoRoom, Resources, size, vcpus};

/// A request that was refused. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// A field of the request has a value that is not accepted.
    #[error("{field}: {value:?} is not accepted: {expected}")]
    Invalid {
        /// Its path in the request: `domain.spec.vcpus`.
        field: String,
        /// What was given.
        value: String,
        /// What would be accepted.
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
    #[error("there is no {name}")]
    NotFound {
        /// Its name.
        name: String,
    },
    /// A resource of this name exists already.
    #[error("{name} exists already")]
    AlreadyExists {
        /// Its name.
        name: String,
    },
    /// An operation holds the resource.
    #[error(
        "operations/{operation} works on {name}: wait for it{}",
        if *cancellable { " or cancel it" } else { " (it cannot be cancelled)" }
    )]
    Busy {
        /// The resource.
        name: String,
        /// The operation that holds it, a bare uuid.
        operation: String,
        /// A cancel would be accepted.
        cancellable: bool,
    },
    /// The resource's state does not allow the request.
    #[error("{message}")]
    Precondition {
        /// The resource.
        subject: String,
        /// Stable, UPPER_SNAKE.
        reason: &'static str,
        /// For people.
        message: String,
    },
    /// The resource has changed since the caller looked.
    #[error("{name} has changed: its etag is {etag}, not {given}")]
    Changed {
        /// The resource.
        name: String,
        /// What was given.
        given: String,
        /// What it is.
        etag: String,
    },
    /// A tenant's quota, or a plan, does not allow more.
    #[error("{message}")]
    Quota {
        /// The tenant or the domain.
        subject: String,
        /// For people.
        message: String,
    },
    /// Another resource has the external id.
    #[error("external_id: {name} has {external_id:?} already")]
    ExternalIdTaken {
        /// That resource.
        name: String,
        /// What was given.
        external_id: String,
    },
    /// The domain's own node has no room for more.
    #[error("{name} is on {node}, which has no room: it {reason}; migrate it elsewhere first")]
    NoRoomThere {
        /// The domain.
        name: String,
        /// Its node.
        node: String,
        /// What is lacking.
        reason: String,
    },
    /// No node has room.
    #[error(
        "no node can take {}: {}", what(*needs), no_room.reasons()
    )]
    NoRoom {
        /// What was asked for.
        needs: Resources,
        /// Each node with its reason.
        no_room: NoRoom,
    },
}

impl From<FieldError> for Refusal {
    fn from(FieldError { field, value, accepted }: FieldError) -> Self {
        Self::Invalid { field, value, expected: accepted }
    }
}

/// The vCPUs and memory that were asked for.
fn what(needs: Resources) -> String {
    if needs == Resources::default() {
        return "it".into();
    }
    format!("{} and {} of memory", vcpus(needs.vcpus), size(needs.memory_bytes))
}

/// A text, shortened to at most `bytes_max` with a mark at its end.
#[must_use]
pub(crate) fn cut(text: &str, bytes_max: usize) -> String {
    const MARK: &str = " … (cut)";
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let end = text.floor_char_boundary(bytes_max.saturating_sub(MARK.len()));
    format!("{}{MARK}", &text[..end])
}
