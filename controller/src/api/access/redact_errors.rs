//! Removes internal details from the errors that tenants and billing systems receive. The choice
//! depends on an error's code and details, and anything unknown gets a general text.

use std::collections::HashMap;

use drover_proto::v1::Role;
use drover_types::Reason;
use drover_types::StablePhrase::DownloadFailed;
use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::caller::Caller;
use crate::api::errors::{ERROR_DOMAIN, TENANT_MESSAGE, with};

/// Returns the redacted error for a tenant or billing caller, or `None` if the response can be sent
/// unchanged.
pub(in crate::api) fn refusal(caller: &Caller, headers: &HeaderMap) -> Option<Status> {
    let status = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok)?;
    match caller.identity.role()? {
        Role::Tenant => Some(reworded(&status)),
        Role::Billing if status.get_details_error_info()?.reason == Reason::NoRoom => {
            let message = "no node is available for the request: ask an operator to check the nodes' capacity".to_owned();
            Some(with(status.code(), message, Reason::NoRoom, ErrorDetails::new()))
        }
        _ => None,
    }
}

/// Redacts an error in the trailers of a tenant's stream.
pub(in crate::api) fn trailers(caller: &Caller, trailers: HeaderMap) -> HeaderMap {
    let status = Status::from_header_map(&trailers).filter(|status| status.code() != Code::Ok);
    let (Some(Role::Tenant), Some(status)) = (caller.identity.role(), status) else {
        return trailers;
    };
    let mut reworded_trailers = HeaderMap::new();
    match reworded(&status).add_header(&mut reworded_trailers) {
        Ok(()) => reworded_trailers,
        Err(_) => HeaderMap::new(),
    }
}

/// Rewrites an error for a tenant. Keeps the code, the reason and the tenant's own input, and hides
/// nodes, capacity and other tenants.
fn reworded(status: &Status) -> Status {
    let given = status.get_error_details();
    let reason = given.error_info().map(|info| info.reason.clone()).unwrap_or_default();
    let is_tenants_volume = |name: &str| name.starts_with("volumes/") && name.contains("--");
    let is_own = |name: &&String| {
        ["domains/", "snapshots/", "backups/", "images/", "networks/", "floatingAddresses/"]
            .iter()
            .chain(&["tokens/", "sshKeys/", "sharedFirewalls/", "placementGroups/"])
            .any(|own| name.starts_with(own))
            || is_tenants_volume(name)
    };
    let resource = given.resource_info().map(|info| &info.resource_name);
    let violations = given.precondition_failure().map(|failure| &failure.violations);
    let subject = violations.and_then(|all| all.first()).map(|violation| &violation.subject);
    let name = resource.or(subject).filter(is_own).map_or("the resource", String::as_str);
    let is_named = matches!(status.code(), Code::NotFound)
        && resource.is_some_and(|name| {
            !name.starts_with("nodes/")
                && (!name.starts_with("volumes/") || is_tenants_volume(name))
        });
    if is_named || matches!(status.code(), Code::InvalidArgument | Code::Unauthenticated) {
        return status.clone();
    }
    let own_text = given.error_info().and_then(|info| info.metadata.get(TENANT_MESSAGE));
    let message = match (status.code(), reason.parse().ok()) {
        _ if let Some(text) = own_text => text.clone(),
        (Code::PermissionDenied, _)
        | (_, Some(Reason::Suspended | Reason::Terminated | Reason::QuotaExceeded | Reason::TooManyStreams | Reason::ImageRetired)) => {
            status.message().to_owned()
        }
        // The response of the server that the tenant has named in an import.
        (_, None) if DownloadFailed.is_in(status.message()) => status.message().to_owned(),
        (_, Some(Reason::ImageBeingRemoved)) => "the import could not be completed: try again".to_owned(),
        (_, Some(Reason::HistoryFull)) => "too many changes were made recently: ask the provider".to_owned(),
        (_, Some(Reason::DisksLeft)) => format!(
            "the disks of {name} were lost with their host: restore a backup or a snapshot, or reinstall it"
        ),
        (_, Some(Reason::NoCloudInit | Reason::TooManyUsers | Reason::BackupInUse | Reason::BackupNotReady)) => status.message().to_owned(),
        (_, Some(Reason::NoRescueImage | Reason::Rescued | Reason::NotRescued | Reason::NoDisks | Reason::TooManyDisks)) => status.message().to_owned(),
        (_, Some(Reason::AgentTooOld)) => format!("{name} does not support this yet: ask the provider"),
        (_, Some(Reason::NoGuestAgent)) => {
            "no guest agent responds: install qemu-guest-agent or, to set a password, allow a restart"
                .to_owned()
        }
        (_, Some(Reason::EtagMismatch)) => format!("{name} has changed: read it again, and repeat the change"),
        (_, Some(Reason::NoAddress)) => format!("{name} has no address left"),
        (_, Some(Reason::NetworkInUse)) => format!("{name} is in use: delete its domains first"),
        (_, Some(Reason::VolumeInUse)) => format!("{name} is attached to a server: detach it first"),
        (_, Some(Reason::Saved)) => format!("{name} is saved: start it, then stop it"),
        (_, Some(Reason::NodeLost | Reason::PoolClosed | Reason::ClusterVersion)) => {
            format!("{name} is temporarily unavailable: try again later, or ask the provider")
        }
        (_, Some(Reason::OperationRunning)) => format!("another operation is running on {name}: try again when it has finished"),
        (_, Some(Reason::NoRoom | Reason::NoPool)) => format!("not enough capacity for {name}: ask the provider"),
        (Code::AlreadyExists, _) => format!("{name} already exists"),
        (Code::FailedPrecondition, _) if name != "the resource" && !reason.is_empty() => {
            format!("the current state of {name} does not allow this request ({reason})")
        }
        (Code::FailedPrecondition | Code::Unavailable | Code::Aborted, _) => {
            "the request cannot be processed now: try again".to_owned()
        }
        (Code::DeadlineExceeded, _) => format!("{name} did not respond in time"),
        _ => "the request failed: ask the provider".to_owned(),
    };
    let mut details = ErrorDetails::with_error_info(reason, ERROR_DOMAIN, HashMap::new());
    if let Some(retry) = given.retry_info() {
        details.set_retry_info(retry.retry_delay);
    }
    Status::with_error_details(status.code(), message, details)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workflows::Refusal;

    /// Errors for tenants contain no node names, addresses or capacity figures.
    #[test]
    fn refusals_are_reworded() {
        let secret = "nodes/host7 at 10.0.0.7 has 12 domains";
        let refuse = |reason| Refusal::precondition("domains/web".into(), reason, secret.into());
        let gone = Refusal::NotFound { name: "nodes/host7".into() };
        for status in [
            Status::from(refuse(Reason::NodeLost)),
            Status::from(refuse(Reason::WrongState)),
            Status::from(gone),
            Status::unavailable(secret),
            Status::deadline_exceeded(secret),
            Status::internal(secret),
            Status::failed_precondition(secret),
        ] {
            let told = reworded(&status);
            assert_eq!(told.code(), status.code());
            let all = format!("{told:?} {:?}", told.get_error_details());
            assert!(!all.contains("host7") && !all.contains("10.0.0.7"), "{all}");
            assert!(!told.message().is_empty());
        }
        let own = Status::from(Refusal::NotFound { name: "domains/web".into() });
        assert_eq!(reworded(&own).message(), "domains/web does not exist");
    }

    #[test]
    fn only_a_declared_text_reaches_tenants() {
        let refusal = Refusal::precondition(
            "domains/web".into(),
            Reason::WrongState,
            "domains/web is RUNNING (nodes/host7: failed): stop it first".into(),
        );
        assert!(reworded(&refusal.clone().into()).message().starts_with("the current state of"));
        let told = reworded(&refusal.for_tenants("stop it".into()).into());
        assert_eq!(told.message(), "stop it");
        assert!(!format!("{:?}", told.get_error_details()).contains("host7"));
    }
}
