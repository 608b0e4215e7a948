//! The parts of a VMM's jail that both the agent and the VMM set up: its user, the volumes that
//! this user may open, and its root directory. The VMM builds them at startup, and the agent
//! updates them when a disk is attached or detached. `hv/src/jail/mod.rs` describes the whole jail.

pub mod root;
pub mod volumes;

use std::io;

/// The user id range for domains, which systemd and the distributions list as unused.
const FIRST_USER: u32 = 0x7000_0000;
const USERS: u32 = 1 << 27;

/// A failure to set up or modify the jail.
#[derive(Debug, thiserror::Error)]
#[error("{step}: {source}")]
pub struct JailError {
    step: String,
    source: io::Error,
}

impl JailError {
    /// Returns a function that adds the failed step to an I/O error.
    pub fn at<E: Into<io::Error>>(step: impl Into<String>) -> impl FnOnce(E) -> Self {
        let step = step.into();
        move |source| Self { step, source: source.into() }
    }

    /// The system's error, without the step.
    pub fn into_source(self) -> io::Error {
        self.source
    }
}

/// The user id of a domain's VMM. It is derived from the random last digits of the domain's UUID,
/// so it is the same on all nodes that share a pool. If two domains get the same id, their
/// namespaces still isolate them.
pub fn user_of(domain_uid: &str) -> u32 {
    let digits = domain_uid.bytes().rev().filter_map(|byte| char::from(byte).to_digit(16));
    let number = digits.take(7).fold(0, |number, digit| number << 4 | digit);
    FIRST_USER + number % USERS
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The user of a domain never changes: disks on shared pools belong to it.
    #[test]
    fn the_user_id_is_deterministic() {
        let user = user_of("4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11");
        assert_eq!(user, FIRST_USER + (0x11d_2b9a % USERS));
        assert_ne!(user, user_of("4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d12"));
        for uid in ["ffffffff-ffff-ffff-ffff-ffffffffffff", "", "web"] {
            assert!((FIRST_USER..FIRST_USER + USERS).contains(&user_of(uid)));
        }
    }
}
