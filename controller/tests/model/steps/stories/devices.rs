//! Stories about the kinds of disks and network cards.

use drover_proto::Method as M;
use serde_json::{Value, json};

use super::Story;

/// A request for Linux with direct boot, and these devices.
fn linux_with(bus: &str, model: &str) -> Value {
    json!({"system": {"diskBus": bus, "interfaceModel": model}})
}

pub(super) const STORIES: &[Story] = &[(
    "a VPS is set up without virtio, switches to it, and returns to earlier states",
    &[
        |c| c.order("small"),
        |c| c.by("admin", M::SetSystem, linux_with("DISK_BUS_SATA", "INTERFACE_MODEL_E1000")),
        |c| c.snapshot(),
        |c| c.back_up("billing"),
        |c| c.by_tenant(M::SetSystem, linux_with("DISK_BUS_VIRTIO", "INTERFACE_MODEL_VIRTIO")),
        |c| c.restore_as_copy(),
        |c| c.restore_snapshot(),
        |c| c.reinstall("images/linux"),
        |c| c.restore("billing", json!({"allowRestart": true})),
    ],
)];
