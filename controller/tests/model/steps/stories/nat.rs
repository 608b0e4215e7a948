//! VPSes that share an IPv4 address.

use drover_proto::Method as M;
use serde_json::json;

use super::Story;
use crate::model::events::Event::{BystanderStops, ClusterRestored, StateSaved};
use crate::model::invariants::ports::guest_port;
use crate::model::steps::calls::call;
use crate::model::steps::{Choice, Step};

fn forward(c: &Choice<'_>) -> Step {
    let forward = json!({"guestPort": guest_port(&c.customer(c.caller()))});
    c.by_tenant(M::UpdatePortForwards, json!({"add": [forward]}))
}

pub(super) const STORIES: &[Story] = &[
    (
        "a NAT VPS with a forward is migrated, copied, reinstalled and transferred",
        &[
            |c| c.order("nat"),
            forward,
            |c| c.migrate(),
            |c| c.back_up("operator"),
            |c| c.restore_as_copy(),
            |c| c.reinstall("images/windows"),
            |c| c.change_plan("big"),
            |c| c.transfer(),
            forward,
            |c| c.delete(),
        ],
    ),
    (
        "a port range is sold after the state of a restored cluster was saved",
        &[
            |c| c.order("nat"),
            |_| Step::Event(StateSaved),
            forward,
            |c| c.order_as(c.focus.second_domain, c.other_tenant(), "nat", "linux"),
            |_| Step::Event(ClusterRestored),
            |_| call("admin", M::TakeOverCluster, json!({})),
            |_| Step::Event(BystanderStops),
            |c| c.delete(),
            |c| c.order("nat"),
        ],
    ),
];
