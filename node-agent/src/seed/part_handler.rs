//! Delivers `part_handler.py`, which installs the SSH keys and drops old passwords in the guest.
//!
//! cloud-init gives the keys of `meta-data` only to the image's default user, which user data may
//! omit. User data that is kept over a reinstall would also set its passwords again. Only the
//! guest's cloud-init knows what a template or an `#include` means, so the handler runs inside it,
//! and edits the configuration that it has merged.
//!
//! The handler is normally a part of `vendor-data`. If the user data may prevent that from working,
//! `user-data` becomes a MIME message of the tenant's text and the handler.

use drover_types::UserData;

use super::{Seed, mime};

pub(super) const CONTENT_TYPE: &str = "text/part-handler";
const SOURCE: &str = include_str!("part_handler.py");

/// The handler's text; `None` if it would have nothing to do.
pub(super) fn source(seed: &Seed) -> Option<String> {
    if seed.user_data.is_empty() {
        return None;
    }
    if seed.ignores_user_data_passwords {
        return Some(SOURCE.replace("IGNORES_PASSWORDS = False", "IGNORES_PASSWORDS = True"));
    }
    (!seed.ssh_keys.is_empty()).then(|| SOURCE.to_owned())
}

/// The content of `user-data` with the handler; `None` if the handler belongs in `vendor-data`.
pub(super) fn in_user_data(given: &str, handler: &str) -> Option<String> {
    let data = UserData::read(given.as_bytes()).ok()?;
    if !data.parts().may_displace_vendor_handler() {
        return None;
    }
    // cloud-init takes the type of plain text from its first line.
    let tenant = match data.is_mime() {
        true => given.to_owned(),
        false => mime::part("text/plain", "user-data", given),
    };
    Some(mime::message(&[tenant, mime::part(CONTENT_TYPE, "drover-access", handler)]))
}
