//! Floating addresses, as far as a cluster without nodes allows.

use serde_json::json;

use super::Controller;

#[test]
fn a_floating_address_is_allocated_named_and_released() {
    let cluster = Controller::start();
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    run("network create lan --subnet 10.0.0.0/24 --ipv6-subnet 2001:db8::/64").says(0, "");
    run("tenant create acme").says(0, "");
    let created = run("floating create www --network lan --address 10.0.0.9 --tenant acme");
    assert_eq!(created.stdout, "www (10.0.0.9) is unassigned\n", "{created:#?}");
    let ipv6 = run("floating create www6 --network lan --ipv6 -o json").json();
    assert!(ipv6["address"].as_str().unwrap().starts_with("2001:db8::"), "{ipv6}");
    assert_eq!(
        run("floating list -o name").stdout,
        "floatingAddresses/www\nfloatingAddresses/www6\n"
    );

    let named = run("floating reverse-dns www www.example.com");
    assert!(named.stdout.contains("reverse dns   www.example.com\n"), "{named:#?}");
    run("floating reverse-dns www none").says(0, "");
    run("floating unassign www").says(0, "");
    let www = run("floating get www -o json").json();
    assert_eq!(
        json!(["state", "tenant", "network", "reverse_dns"].map(|key| &www[key])),
        json!(["unassigned", "tenants/acme", "networks/lan", ""])
    );

    run("floating assign www nope").says(3, "domains/nope");
    run("floating create www --network lan").says(4, "already exists");
    run("floating create a --network lan --address 10.0.0.8 --ipv6").says(2, "--ipv6");
    run("floating reverse-dns www no_name!").says(2, "accepted: ");
    assert_eq!(run("floating delete www").stdout, "www is deleted\n");
    run("floating show www").says(3, "hint: vpsctl floating list");
}
