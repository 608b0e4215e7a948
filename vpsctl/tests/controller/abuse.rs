//! The abuse desk, as far as a cluster without nodes allows.

use serde_json::json;

use super::Controller;

#[test]
fn times_need_a_zone_and_an_unknown_address_is_not_found() {
    let cluster = Controller::start();
    let find = |time| cluster.run(&["abuse", "find", "203.0.113.7", "--at", time]);
    find("Tue, 4 Nov 2025 15:05:00 +0100 (CET)").says(3, "203.0.113.7 at 2025-11-04T14:05:00Z");
    find("2025-11-04 15:05:00").says(2, "numeric offset");
    find("2999-01-01T00:00:00Z").says(2, "check the time zone");
    assert_eq!(cluster.run(&["abuse", "top", "-o", "json"]).json(), json!([]));
    cluster.run(&["vps", "isolate", "nope", "--reason", "spam"]).says(3, "domains/nope");
    cluster.run(&["usage", "periods", "nope"]).says(3, "domains/nope");
}
