//! Commands on an existing domain: resize, reinstall, rescue, save, restore, and QEMU guest agent
//! calls.

use std::collections::BTreeMap;

use drover_proto::v1::{
    DiskResize, DomainState, EndRescueRequest, GetGuestRequest, GetOperationRequest, PowerState,
    ReinstallDomainRequest, RescueDomainRequest, ResizeDomainRequest, SaveDomainRequest,
    SetGuestPasswordRequest, StartDomainRequest, domain_service_client::DomainServiceClient,
    operation_service_client::OperationServiceClient,
};
use drover_types::{MemoryBytes, Vcpus};

use super::{
    Context, call,
    domain::{follow, get, seed},
    prompt::{confirm, new_password},
    request_id, self_service,
};
use crate::{
    args::{Detach, ReinstallArgs, RescueArgs, ResizeArgs},
    error::Error,
    out::{
        human::{enum_name, short},
        json, pages,
    },
    wait,
};

pub(super) async fn resize(context: &Context, args: ResizeArgs) -> Result<(), Error> {
    let limits = changed_limits(context, &args).await?;
    let request = ResizeDomainRequest {
        name: args.name.domain,
        request_id: request_id(),
        vcpus: args.vcpus.map_or(0, Vcpus::get),
        memory_bytes: args.memory.map_or(0, MemoryBytes::get),
        disks: disk_changes(args.disk, limits)?,
    };
    let operation = call!(context, DomainServiceClient::resize_domain, request)?;
    follow(context, operation, &args.detach).await
}

/// The limits of the disks that `--limit` names. The API replaces both limits of a disk.
async fn changed_limits(context: &Context, args: &ResizeArgs) -> Result<Vec<DiskResize>, Error> {
    if args.limit.is_empty() {
        return Ok(Vec::new());
    }
    let disks = get(context, &args.name.domain).await?.spec.unwrap_or_default().disks;
    let mut changes = Vec::new();
    for (disk, change) in &args.limit {
        let stored = disks.get(*disk as usize).and_then(|stored| stored.limits);
        let limits = change.applied_to(stored).map_err(Error::Usage)?;
        changes.push(DiskResize { disk: *disk, size_bytes: 0, limits: Some(limits) });
    }
    Ok(changes)
}

/// Merges sizes and limits into one entry per disk.
fn disk_changes(sizes: Vec<DiskResize>, limits: Vec<DiskResize>) -> Result<Vec<DiskResize>, Error> {
    let mut changes: BTreeMap<u32, DiskResize> = BTreeMap::new();
    for size in sizes {
        if changes.insert(size.disk, size).is_some() {
            return Err(given_twice("--disk", size.disk));
        }
    }
    for limit in limits {
        let change = changes
            .entry(limit.disk)
            .or_insert_with(|| DiskResize { disk: limit.disk, ..DiskResize::default() });
        if change.limits.is_some() {
            return Err(given_twice("--limit", limit.disk));
        }
        change.limits = limit.limits;
    }
    Ok(changes.into_values().collect())
}

fn given_twice(flag: &str, disk: u32) -> Error {
    Error::Usage(format!("{flag}: disk {disk} is given twice"))
}

pub(super) async fn reinstall(context: &Context, args: ReinstallArgs) -> Result<(), Error> {
    let (disk, id) = (args.disk, short(&args.name.domain));
    let cloud_init = seed(args.seed)?;
    if args.allow_restart {
        self_service::require_restarts(context, "ReinstallDomain").await?;
    }
    confirm(args.yes, &format!("all data on disk {disk} of {id} will be lost"))?;
    let request = ReinstallDomainRequest {
        name: args.name.domain.clone(),
        request_id: request_id(),
        disk,
        image: args.image.unwrap_or_default(),
        keep_image: false,
        root_password: String::new(),
        cloud_init,
        allow_restart: args.allow_restart,
        clear_ssh_keys: args.clear_ssh_keys,
        clear_user_data: args.clear_user_data,
        system: None,
    };
    let operation = call!(context, DomainServiceClient::reinstall_domain, request.clone())?;
    follow(context, operation, &args.detach).await?;
    match (request.clear_ssh_keys || request.clear_user_data) && !args.detach.detach {
        true => check_cleared(context, request).await,
        false => Ok(()),
    }
}

/// An older controller ignores the request to clear the seed.
async fn check_cleared(context: &Context, request: ReinstallDomainRequest) -> Result<(), Error> {
    let spec = get(context, &request.name).await?.spec.unwrap_or_default();
    let (now, given) =
        (spec.cloud_init.unwrap_or_default(), request.cloud_init.unwrap_or_default());
    let has_old_keys = given.ssh_authorized_keys.is_empty() && !now.ssh_authorized_keys.is_empty();
    let has_old_data = given.user_data.is_empty() && !now.user_data.is_empty();
    if request.clear_ssh_keys && has_old_keys || request.clear_user_data && has_old_data {
        return Err(Error::Local(format!(
            "{} was reinstalled with its previous SSH keys or user data: upgrade the controllers, \
             and reinstall it again",
            short(&request.name)
        )));
    }
    Ok(())
}

pub(super) async fn rescue(context: &Context, args: RescueArgs) -> Result<(), Error> {
    let RescueArgs { name, image, end, allow_restart, detach } = args;
    let (name, image) = (name.domain, image.unwrap_or_default());
    let operation = if end {
        if allow_restart {
            self_service::require_restarts(context, "EndRescue").await?;
        }
        let request = EndRescueRequest { name, request_id: request_id(), allow_restart };
        call!(context, DomainServiceClient::end_rescue, request)?
    } else if allow_restart {
        return self_service::enter_rescue(context, name, image, &detach).await;
    } else if self_service::is_limited_to(context, "EnterRescue", "RescueDomain").await? {
        if get(context, &name).await?.desired_power() == PowerState::Running {
            let id = short(&name);
            return Err(Error::Conflict(format!("{id} is running: add --allow-restart")));
        }
        return self_service::enter_rescue(context, name, image, &detach).await;
    } else {
        let request = RescueDomainRequest { name, request_id: request_id(), image };
        call!(context, DomainServiceClient::rescue_domain, request)?
    };
    follow(context, operation, &detach).await
}

pub(super) async fn save(context: &Context, name: String, detach: &Detach) -> Result<(), Error> {
    let request = SaveDomainRequest { name, request_id: request_id() };
    let operation = call!(context, DomainServiceClient::save_domain, request)?;
    follow(context, operation, detach).await
}

/// Starts a domain only if it is saved.
pub(super) async fn restore(context: &Context, name: String, detach: &Detach) -> Result<(), Error> {
    let domain = get(context, &name).await?;
    if domain.state() != DomainState::Saved {
        let state = enum_name(domain.state().as_str_name(), "DOMAIN_STATE_");
        let id = short(&name);
        return Err(Error::Conflict(format!(
            "{id} is {state}: only a saved domain can be restored (vpsctl domain start {id} boots it)"
        )));
    }
    let request = StartDomainRequest {
        name,
        request_id: request_id(),
        discard_saved: false,
        boot_from_cd: false,
    };
    let operation = call!(context, DomainServiceClient::start_domain, request)?;
    follow(context, operation, detach).await
}

pub(super) async fn guest(context: &Context, name: String) -> Result<(), Error> {
    let request = GetGuestRequest { name: name.clone() };
    let guest = call!(context, call_slow, DomainServiceClient::get_guest, request)?;
    context.answer(|| json::object(&guest), || pages::guest(&name, &guest))
}

pub(super) async fn set_password(
    context: &Context,
    name: String,
    user: String,
    allow_restart: bool,
) -> Result<(), Error> {
    let password = new_password().await?;
    let request = SetGuestPasswordRequest {
        request_id: request_id(),
        name: name.clone(),
        user: user.clone(),
        password,
        allow_restart,
    };
    let set = call!(context, call_slow, DomainServiceClient::set_guest_password, request)?;
    let id = short(&name);
    let text = if !set.operation.is_empty() {
        let request = GetOperationRequest { name: set.operation };
        let restart = call!(context, OperationServiceClient::get_operation, request)?;
        wait::succeeded(wait::finished(&context.cluster, restart).await?)?;
        format!("{id} was restarted: cloud-init sets the password of {user} during this boot\n")
    } else if set.at_next_boot {
        format!("cloud-init sets the password of {user} when {id} next boots\n")
    } else {
        format!("changed the password of {user} in {id}\n")
    };
    let json = serde_json::json!({ "name": name, "user": user, "at_next_boot": set.at_next_boot });
    context.answer(|| Ok(format!("{json}\n")), || text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse::{disk_size, limits};

    /// A disk's size and limits are merged into one change, regardless of argument order.
    #[test]
    fn changes_of_a_disk_are_joined() {
        let sizes = vec![disk_size("1=2GiB").unwrap(), disk_size("0=1GiB").unwrap()];
        let limits = [(1, "bps=1MiB"), (2, "iops=5")]
            .map(|(disk, text)| DiskResize { disk, size_bytes: 0, limits: limits(text).ok() })
            .to_vec();
        let changes = disk_changes(sizes.clone(), limits.clone()).unwrap();
        assert_eq!(changes.iter().map(|c| c.disk).collect::<Vec<_>>(), [0, 1, 2]);
        assert_eq!((changes[1].size_bytes, changes[1].limits), (2 << 30, limits[0].limits));
        assert_eq!((changes[2].size_bytes, changes[2].limits), (0, limits[1].limits));
        let twice = disk_changes([sizes.clone(), sizes].concat(), vec![]).unwrap_err();
        assert_eq!(twice.to_string(), "--disk: disk 1 is given twice");
        let twice = disk_changes(vec![], [limits.clone(), limits].concat()).unwrap_err();
        assert_eq!(twice.to_string(), "--limit: disk 1 is given twice");
    }
}
