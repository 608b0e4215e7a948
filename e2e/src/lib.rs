//! The lab, and the demo and benchmarks that run in it.
//!
//! A lab consists of Debian 13 hosts in QEMU ([`host`]), each with its own kernel and KVM, a
//! virtual [`switch`], and a network namespace on this machine for controllers and clients. Tests
//! can kill a host or cut a link with one call.
//!
//! ```text
//!   namespace drover-NAME                      switch                    host1 (QEMU)
//!   mgmt0  10.77.0.1, .11, .12, .13  ──tap──  [mgmt]  ──unix socket──   eth0 10.77.0.101
//!   guest0 10.78.0.1                 ──tap──  [guest] ──unix socket──   eth1 ── br0 ── domains
//! ```
//!
//! [`image`] builds and caches the disks. [`lab::Lab`] starts the switch and the hosts, and
//! [`cluster::Cluster`] installs Drover on them. [`client`] monitors guests from outside.
//! [`topology`] puts routers between them and the hosts.
//!
//! Start reading at [`lab`]. No other crate depends on this one.

#[cfg(any(test, feature = "bench"))]
pub mod bench;
pub mod ceph;
pub mod child;
pub mod client;
pub mod cluster;
pub mod demo;
pub mod error;
pub mod guests;
pub mod host;
pub mod image;
pub mod initramfs;
pub mod intel;
pub mod lab;
pub mod libvirt;
pub mod netns;
pub mod nfs;
pub mod paravirtual;
pub mod paths;
pub mod pools;
pub mod process;
pub mod progress;
mod qmp;
pub mod replicas;
pub mod secrets;
pub(crate) mod snapshot;
pub mod speed;
pub mod ssh;
pub mod switch;
pub mod tools;
pub mod topology;
pub mod tunnel;
pub mod vmm;
pub mod vps;
pub mod vpsctl;
pub mod website;
pub mod zfs;

pub use cluster::Cluster;
pub use error::{Error, Result};
pub use lab::Lab;
