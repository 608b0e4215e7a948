//! The contract between the node agent and the VMM, apart from the gRPC service in `drover-proto`.
//!
//! Both programs depend on this crate, so the agent does not link the hypervisor. VMMs keep running
//! while their agent is upgraded: every format here must stay compatible across versions.
//!
//! | module | contents |
//! | --- | --- |
//! | [`config`] | the domain configuration, which the agent writes and the VMM reads |
//! | [`exit`] | the exit record, which the VMM writes and the agent reads |
//! | [`last_run`] | the serial log and the last screen, which the VMM writes and the agent serves |
//! | [`lease`] | the time until which a guest may run, which the agent writes and the VMM enforces |
//! | [`jail`] | the user and the root directory of a jailed VMM |
//! | [`sockets`] | passing migration sockets to a VMM that has no network |
//! | [`announce`] | the frames with which both announce that an address has moved |
//! | [`host`] | probes for the host features that VMMs use |
//! | [`cpu`], [`ktls`] | code that the probes share with the VMM, so that both get the same result |

pub mod announce;
pub mod checksum;
pub mod config;
pub mod cpu;
pub mod exit;
pub mod host;
pub mod jail;
pub mod ktls;
pub mod last_run;
pub mod lease;
pub mod sockets;
pub mod tap;
