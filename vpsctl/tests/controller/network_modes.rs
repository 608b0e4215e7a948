//! Routed and private networks.

use serde_json::json;

use super::{
    Controller,
    access::{ADMIN, user},
};

#[test]
fn a_routed_network_is_created_and_changed() {
    let cluster = Controller::start();
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    let created =
        run("network create public --mode routed --upstream bgp --subnet 203.0.113.8/29 \
                       --ipv6-subnet 2001:db8:0:5::/64 --ipv6-prefix-length 80");
    assert_eq!(created.stdout, "public is created: 8 addresses available\n", "{created:#?}");
    let page = run("network set public --forward-seconds 90");
    for line in ["mode          routed\n", "upstream      bgp\n", "/80 per interface", " 90 s\n"] {
        assert!(page.stdout.contains(line), "{line}: {page:#?}");
    }
    let table = run("network list");
    assert!(table.stdout.ends_with("routed   bgp\n"), "{table:#?}");
    run("network set public --allow-any-source true").says(2, "only to a private network");
}

#[test]
fn flags_of_another_mode_are_rejected() {
    let cluster = Controller::start();
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    for (flags, expected) in [
        ("--upstream bgp", "--upstream applies only to --mode routed"),
        ("--mode routed --encrypted", "--encrypted applies only to --mode private"),
        ("--mode private --vlan 7", "--vlan applies only to --mode bridged"),
        ("--mode routed", "a static upstream needs --node"),
        ("--mode routed --upstream bgp --forward-seconds 0", "1..=3600"),
    ] {
        run(&format!("network create a --subnet 10.0.0.0/24 {flags}")).says(2, expected);
    }
    run("network create lan --subnet 10.0.0.0/24").says(0, "");
    run("network set lan --node host1").says(2, "--node applies only to a routed network");
}

#[test]
fn a_tenant_creates_private_networks_within_its_quota() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("admin");
    std::fs::write(&file, ADMIN).unwrap();
    let cluster = Controller::spawn_with(&["--admin-token-file", file.to_str().unwrap()]);
    cluster.wait_for_leader();
    let run = |token: &str, line: &str| {
        let environment = [("DROVER_SERVER", cluster.address.as_str()), ("DROVER_TOKEN", token)];
        user(home.path(), &environment, &line.split(' ').collect::<Vec<_>>(), "")
    };
    run(ADMIN, "tenant create acme --quota private-networks=2").says(0, "");
    let token = run(ADMIN, "token create acme --role tenant --tenant acme").stdout;
    let tenant = |line: &str| run(&token, line);

    let create = "network create --mode private --subnet 10.0.0.0/24 -o json";
    let settings = |line: &str| {
        let network = tenant(line).json();
        json!(["mode", "tenant", "dhcp", "encrypted", "allow_any_source"].map(|key| &network[key]))
    };
    assert_eq!(
        settings(&format!("{create} acme--a")),
        json!(["private", "tenants/acme", true, true, false])
    );
    tenant(&format!("{create} acme--b --unencrypted")).says(9, "unencrypted");
    tenant("network set acme--a --unencrypted").says(9, "encryption");
    for (line, expected) in [
        (&*format!("{create} own --unencrypted"), json!([false, 1450])),
        ("network set own --encrypted -o json", json!([true, 1450])),
        ("network set own --dhcp off -o json", json!([true, 1450])),
        ("network set own --unencrypted -o json", json!([false, 1450])),
    ] {
        let network = run(ADMIN, line).json();
        assert_eq!(json!([network["encrypted"], network["mtu"]]), expected, "{line}");
    }
    tenant(&format!("{create} acme--b --dhcp off --encrypted")).says(0, "");
    assert_eq!(
        settings("network set acme--b --allow-any-source true -o json"),
        json!(["private", "tenants/acme", false, true, true])
    );
    tenant(&format!("{create} acme--c")).says(5, "");
    assert!(run(ADMIN, "tenant show acme").stdout.contains("2 of 2"));
    // The role may make the call: only the domain is missing.
    tenant("domain add-interface web1 network=acme--a").says(3, "domains/web1");

    run(ADMIN, "cluster policy set encrypt-private-networks=off").says(0, "");
    for (rest, is_encrypted) in [("plain", false), ("sealed --encrypted", true)] {
        assert_eq!(run(ADMIN, &format!("{create} {rest}")).json()["encrypted"], is_encrypted);
    }
}
