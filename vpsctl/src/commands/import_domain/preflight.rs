//! The checks that `import` and `import-xl` share.

use drover_proto::v1::{
    GetPolicyRequest, Platform, WhoAmIRequest, access_service_client::AccessServiceClient,
    cluster_service_client::ClusterServiceClient,
};
use drover_types::MachineVersion;
use tonic::{Code, Status};

use crate::{
    args::PlatformKind,
    commands::{Context, call},
    error::Error,
    guest_import::Plan,
};

/// The error for a guest whose configuration or disks prevent the import.
pub(in crate::commands) fn cannot_import(guest: &str, reasons: &[String]) -> Error {
    let lines: String = reasons.iter().map(|reason| format!("\n  {reason}")).collect();
    Error::Usage(format!("cannot import {guest}:{lines}"))
}

pub(in crate::commands) fn platform(kind: PlatformKind) -> Platform {
    match kind {
        PlatformKind::Virtio => Platform::Virtio,
        PlatformKind::Xen => Platform::Xen,
    }
}

/// The machine version of new domains. An older controller would silently drop the fields of a newer
/// one. A token that may not read it cannot import either, which [`check_may_upload`] explains.
pub(super) async fn machine_version(context: &Context) -> Result<MachineVersion, Error> {
    match call!(context, ClusterServiceClient::get_policy, GetPolicyRequest {}) {
        Err(Error::Refused(status))
            if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) =>
        {
            Ok(MachineVersion::FIRST)
        }
        policy => Ok(policy?.machine_version.into()),
    }
}

/// Refuses a Xen guest whose kernel the cluster's machine version cannot load.
pub(in crate::commands) async fn check_machine_version(
    context: &Context,
    guest: &str,
    plan: &Plan,
) -> Result<(), Error> {
    let Some(reason) = &plan.needs_machine_4 else { return Ok(()) };
    let policy = call!(context, ClusterServiceClient::get_policy, GetPolicyRequest {})?;
    if MachineVersion::from(policy.machine_version).has_xen_platform_device() {
        return Ok(());
    }
    Err(cannot_import(guest, std::slice::from_ref(reason)))
}

/// Refuses a token whose role may not upload disks with this method, or create the domain.
pub(in crate::commands) async fn check_may_upload(
    context: &Context,
    method: &str,
) -> Result<(), Error> {
    let caller = match call!(context, AccessServiceClient::who_am_i, WhoAmIRequest {}) {
        Err(Error::Refused(status)) if status.code() == Code::Unimplemented => return Ok(()),
        caller => caller?,
    };
    let may = |method: &str| caller.methods.iter().any(|other| other == method);
    if may(method) && may("CreateDomain") {
        return Ok(());
    }
    // An administrator may call every method, so the controllers do not have this one.
    if may("CreateToken") {
        return Err(Status::unimplemented("").into());
    }
    Err(Error::from(Status::permission_denied(format!(
        "this token may not call {method}, which uploads the disks, or CreateDomain: use an administrator's token"
    ))))
}
