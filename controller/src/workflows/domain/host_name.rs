//! Changes the host name in a domain's seed.
//!
//! The instance id stays the same, so the guest keeps its SSH host keys. cloud-init reads a NoCloud
//! disk again at every boot, and sets the host name whenever it differs from the one that it set last
//! (`_maybe_set_hostname` in `cmd/main.py`, and `cc_set_hostname.py`).

use drover_proto::v1::{DomainState, EventSeverity, GuestSystem};
use drover_types::{DomainId, HostName, Reason, UserData};

use crate::store::Txn;
use crate::workflows::base::checks::{known_domain, wrong_state};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// Stores the host name for the next start.
///
/// # Errors
/// The domain does not exist or is being deleted, or its guest would ignore the name.
pub fn set_host_name(cx: &Context<'_>, id: &DomainId, name: &HostName) -> Result<Txn, Refusal> {
    let row = known_domain(cx, id)?;
    if row.value.state() == DomainState::Deleting {
        return Err(wrong_state(id, &row.value, "its host name cannot be changed"));
    }
    let refuse = |why: &str| {
        Refusal::precondition(
            id.name(),
            Reason::NoCloudInit,
            format!("{} {why}: change the host name inside the guest", id.name()),
        )
    };
    let mut domain = row.value.clone();
    let spec = domain.spec.get_or_insert_default();
    if spec.guest_system() != GuestSystem::Unspecified {
        return Err(refuse("does not run Linux, so it may read the name only at its first boot"));
    }
    let seed = spec.cloud_init.as_mut().ok_or_else(|| refuse("does not use cloud-init"))?;
    let user_data = UserData::read(seed.user_data.as_bytes());
    if let Some(key) = user_data.ok().and_then(|data| data.parts().host_name_key()) {
        return Err(refuse(&format!("has user data with `{key}`, which takes precedence")));
    }
    if seed.host_name == name.as_str() {
        return Ok(Txn::new());
    }
    name.as_str().clone_into(&mut seed.host_name);
    let message = format!("cloud-init sets the host name to {} at the next start", name.as_str());
    let event = cx.event(EventSeverity::Info, id.name(), Reason::HostNameChanged, message);
    Ok(Txn::new().term_is(cx.term).unchanged(row).put(&domain).put(&event))
}
