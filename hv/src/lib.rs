//! The hypervisor stack: runs one domain's machine on Linux KVM.
//!
//! The binary `drover-vmm` is one process for each domain:
//!
//! ```text
//!  node agent ── gRPC on a unix socket ─► server ─► vmm (supervisor: one thread, owns the machine)
//!                                                    │
//!          ┌─────────────────┬───────────────────────┼─────────────────────┐
//!     loader              machine                migration               saved
//!     kernel to boot      vCPUs, clocks,         live migration to       guest in a file,
//!                         devices, state         another VMM             restored later
//!                            │
//!          ┌─────────────────┼──────────────────┬──────────────┐
//!        memory            pci ─► virtio      serial         state
//!        and its log       blk, net, rng,     console        format of a machine's
//!        of dirty pages    console                           state, used by all devices
//! ```
//!
//! Devices never import the machine; the types they share with it are in [`platform`] and
//! [`state`]. [`jail`] sandboxes the process, and `xen` handles the hypercalls of Xen guests.
//! [`disk_copy`] copies the disks of a running guest for a snapshot. The contract with the node
//! agent is in [`drover_vmm_api`].
//!
//! Start reading at [`vmm`], which explains the lifecycle of a VMM, and [`machine`], which owns
//! everything that the guest can see. Live migration and saved guests use the machine through the
//! trait [`MigratableVm`](migratable::MigratableVm), so that their tests need no KVM; devices can
//! be tested without KVM too.

pub mod acpi;
pub mod ahci;
mod bitmap;
pub mod console;
pub mod disk_copy;
pub mod e1000;
pub mod firmware;
pub mod guest_agent;
pub mod ide;
pub mod jail;
pub mod loader;
mod log_limit;
pub mod machine;
pub mod memory;
mod meter;
pub mod migratable;
pub mod migration;
pub mod net;
pub mod pci;
pub mod platform;
#[cfg(test)]
mod released_machines;
pub mod saved;
pub mod screen;
pub mod serial;
pub mod server;
pub mod smbios;
pub mod state;
#[cfg(test)]
mod test_fuzz;
#[cfg(test)]
mod test_lease;
pub mod tpm;
pub mod usb;
pub mod vga;
pub mod virtio;
pub mod vmm;
mod xen;
