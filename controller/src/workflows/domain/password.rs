//! Guest passwords in the cloud-init seed: the reset that needs no guest agent, and the removal of
//! outdated passwords, which cloud-init would set again in each new instance.
//!
//! The new password is a hash in vendor data that the guest applies once. A new instance id would
//! replace the SSH host keys.

use drover_proto::v1::{DomainState, EventSeverity, GuestSystem, SetGuestPasswordResponse};
use drover_types::{DomainId, Reason, UserData};

use super::restart;
use crate::model::{DomainRecord, is_at_rest};
use crate::store::Txn;
use crate::workflows::base::checks::{
    check_in_service, known_domain, require_idle_domain, wrong_state,
};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// The administrator of a Unix guest.
pub const ROOT: &str = "root";
/// Bounds the domain's row and its seed. Root is always accepted.
const USERS_MAX: usize = 16;

/// Stores a password hash for the next boot, and restarts the domain if it is running.
///
/// # Errors
/// The domain is busy, suspended or without a seed, or its agent is too old.
pub fn reset(
    cx: &Context<'_>,
    id: &DomainId,
    user: &str,
    hash: &str,
) -> Result<(Txn, SetGuestPasswordResponse), Refusal> {
    check_in_service(&known_domain(cx, id)?.value)?;
    let row = require_idle_domain(cx, id)?;
    let is_running = row.value.state() == DomainState::Running && row.value.migration.is_none();
    if !is_running && !is_at_rest(&row.value) {
        return Err(wrong_state(id, &row.value, "try again when it is RUNNING or STOPPED"));
    }
    if row.value.spec.iter().any(|spec| spec.guest_system() == GuestSystem::Freebsd) {
        let message = format!(
            "{} runs FreeBSD, which reads its seed only at the first boot: install \
             qemu-guest-agent in the guest, or change the password on its console",
            id.name()
        );
        return Err(Refusal::precondition(id.name(), Reason::NoCloudInit, message));
    }
    let mut domain = row.value.clone();
    let message = format!("cloud-init sets the password of {user} at the next boot");
    let event = cx.event(EventSeverity::Info, id.name(), Reason::PasswordReset, message);
    add_to_seed(cx, &mut domain, user, hash)?;
    let txn = Txn::new().put(&event);
    let (txn, operation) = if is_running {
        let accepted = restart::begin(cx, txn, row, domain);
        (accepted.txn, accepted.operation.name())
    } else {
        (txn.term_is(cx.term).unchanged(row).put(&domain), String::new())
    };
    Ok((txn, SetGuestPasswordResponse { at_next_boot: true, operation }))
}

/// Adds a hash to the domain's seed. The caller writes the row.
pub(crate) fn add_to_seed(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    user: &str,
    hash: &str,
) -> Result<(), Refusal> {
    let name = domain.name();
    let refuse = |reason, why: &str| {
        Err(Refusal::precondition(name.clone(), reason, format!("{name} {why}")))
    };
    let spec = domain.spec.as_ref();
    if spec
        .is_none_or(|spec| spec.cloud_init.is_none() || spec.guest_system() == GuestSystem::Windows)
    {
        let why = "does not use cloud-init, so a password needs a running guest agent: install \
                   qemu-guest-agent in the guest, or change the password from a rescue system";
        return refuse(Reason::NoCloudInit, why);
    }
    if cx
        .observed
        .domain(&domain.node, &domain.uid)
        .is_some_and(|seen| !seen.supports_password_hashes)
    {
        return refuse(
            Reason::AgentTooOld,
            "is on a node that cannot set passwords at boot: upgrade drover-agent there",
        );
    }
    let hashes = &mut domain.password_hashes;
    if hashes.len() >= USERS_MAX && user != ROOT && !hashes.contains_key(user) {
        let why = format!(
            "already has cloud-init passwords for {USERS_MAX} users: reset the root password and \
             run passwd in the guest"
        );
        return refuse(Reason::TooManyUsers, &why);
    }
    hashes.insert(user.to_owned(), hash.to_owned());
    Ok(())
}

/// Removes a user's old password from the seed after the guest agent has set a new one, so that a
/// rescue system or restored disk does not receive it.
///
/// # Errors
/// The domain does not exist.
pub fn forget_previous(cx: &Context<'_>, id: &DomainId, user: &str) -> Result<Txn, Refusal> {
    let row = known_domain(cx, id)?;
    let mut domain = row.value.clone();
    domain.password_hashes.remove(user);
    if user == ROOT {
        remove_from_user_data(&mut domain);
    }
    Ok(match domain == row.value {
        true => Txn::new(),
        false => Txn::new().term_is(cx.term).unchanged(row).put(&domain),
    })
}

/// Removes every password from the domain's seed.
pub(super) fn forget_all(domain: &mut DomainRecord) {
    domain.password_hashes.clear();
    remove_from_user_data(domain);
}

/// Deletes the passwords that can be found in the text, and makes the guest ignore any others.
fn remove_from_user_data(domain: &mut DomainRecord) {
    let Some(cloud_init) = domain.spec.as_mut().and_then(|spec| spec.cloud_init.as_mut()) else {
        return;
    };
    if let Ok(user_data) = UserData::read(cloud_init.user_data.as_bytes())
        && let Some(text) = user_data.without_passwords()
    {
        cloud_init.user_data = text;
    }
    domain.ignores_user_data_passwords = !cloud_init.user_data.is_empty();
}
