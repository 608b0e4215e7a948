//! The guest that `vpsctl node verify` boots to test a node.
//!
//! The guest consists of the node's own kernel and one program, so the packages ship no kernel. On
//! the node, the program writes an [`initramfs`] that contains itself. In the guest, it runs as
//! [`init`] and answers requests on the serial console ([`protocol`]).

use std::fmt::Display;

pub mod boot;
mod clock;
pub mod cpio;
mod cpu;
mod disk_speed;
mod hot_add;
pub mod init;
pub mod initramfs;
mod kernel_log;
mod network;
pub mod protocol;
mod workload;

/// Errors are text, because all of them end up in the report.
pub type Result<T> = std::result::Result<T, String>;

/// Prefixes an error with the action or file that caused it.
fn context<E: Display>(subject: impl Display) -> impl FnOnce(E) -> String {
    move |error| format!("{subject}: {error}")
}

fn read_text(path: &str) -> Result<String> {
    Ok(std::fs::read_to_string(path).map_err(context(path))?.trim().to_owned())
}
