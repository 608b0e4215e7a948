//! The causes that released programs and stored rows report only as text.
//!
//! A cluster mixes releases, so these phrases are part of the protocol: the sender formats one into
//! its message, and the receiver looks for it. No other Rust code may depend on a message's wording. A
//! new cause gets a [`Reason`](crate::Reason) or a field instead.

/// A part of a message that must never be reworded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::IntoStaticStr)]
pub enum StablePhrase {
    /// VMM and agent: the guest agent is absent.
    #[strum(serialize = "no agent")]
    NoGuestAgent,
    /// VMM, in the state reason.
    #[strum(serialize = "a disk had I/O errors")]
    DiskErrors,
    /// VMM, in the state reason.
    #[strum(serialize = "found no bootable disk")]
    NoBootableDisk,
    /// Older VMMs, for a domain that was booted without firmware.
    #[strum(serialize = "no screen")]
    NoScreen,
    /// Agent: the error is that of an import's web server.
    #[strum(serialize = "url: ")]
    DownloadFailed,
    /// Agent: an import exceeds the number of bytes that follows.
    #[strum(serialize = "the disk is larger than")]
    DiskTooLarge,
    /// Agent: a message of an upload has no content that it understands.
    #[strum(serialize = "data: required")]
    DataRequired,
    /// Controller, in the stored state reason: an interface is disconnected.
    #[strum(serialize = "network is down")]
    NetworkDown,
    /// Controller, in the stored state reason of a lost node's domain.
    #[strum(serialize = "no node can take it")]
    AwaitsCapacity,
    /// Scheduler, in the stored error of an operation.
    #[strum(serialize = "is not in locations/")]
    OutsideLocation,
    /// Scheduler, in the stored error of an operation.
    #[strum(serialize = "has the label location=")]
    EmptyLocation,
    /// Scheduler, in the stored error of an operation.
    #[strum(serialize = "has no other node")]
    NoOtherNode,
    /// TLS: the CA has expired.
    #[strum(serialize = "--renew")]
    RenewCa,
    /// TLS: the peer has a certificate of another cluster or port.
    #[strum(serialize = "is not a controller of")]
    OtherCluster,
}

impl StablePhrase {
    /// Whether the message reports this cause.
    #[must_use]
    pub fn is_in(self, message: &str) -> bool {
        let phrase: &str = self.into();
        match self {
            Self::NoGuestAgent
            | Self::DiskErrors
            | Self::DownloadFailed
            | Self::DataRequired
            | Self::NetworkDown => message.starts_with(phrase),
            _ => message.contains(phrase),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::StablePhrase::*;

    /// Sender and receiver share the enum, so only this test notices a reworded phrase.
    #[test]
    fn the_messages_of_released_programs_are_recognised() {
        for (phrase, message) in [
            (NoGuestAgent, "no agent is responding in the guest"),
            (DiskErrors, "a disk had I/O errors on the node"),
            (NoBootableDisk, "the BIOS found no bootable disk"),
            (NoScreen, "the domain has no screen"),
            (DownloadFailed, "url: no data received for 60 s"),
            (DiskTooLarge, "size_bytes_max: the disk is larger than 1 bytes"),
            (DataRequired, "data: required in every message after the first"),
            (NetworkDown, "network is down: "),
            (AwaitsCapacity, "nodes/a is dead, and no node can take it: "),
            (OutsideLocation, "a: is not in locations/fra"),
            (EmptyLocation, "no node has the label location=fra"),
            (NoOtherNode, "locations/fra has no other node"),
            (RenewCa, "run vpsctl cluster init --renew, and"),
            (OtherCluster, "a:1 is not a controller of the expected cluster"),
        ] {
            assert!(phrase.is_in(message), "{phrase:?}");
        }
        // Tenants receive such errors unchanged.
        assert!(!DownloadFailed.is_in("nodes/a: url: refused"));
    }
}
