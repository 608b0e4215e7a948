//! Prices, statements, and a tenant that orders for itself.

use serde_json::json;

use super::{Controller, access::user, common::Ended, fake_nodes::Cluster, self_service::KEY};

/// Returns a function that runs a line with this token.
pub(super) fn shell<'a>(cluster: &'a Controller, token: &'a str) -> impl Fn(&str) -> Ended + 'a {
    let environment = [("DROVER_SERVER", cluster.address.as_str()), ("DROVER_TOKEN", token.trim())];
    move |line| {
        user("/nonexistent".as_ref(), &environment, &line.split(' ').collect::<Vec<_>>(), "")
    }
}

#[track_caller]
pub(super) fn prints(ended: Ended, text: &str) {
    assert!(ended.code == 0 && ended.stdout.contains(text), "{text}: {ended:#?}");
}

#[test]
fn a_change_of_prices_or_limits_keeps_the_other_settings() {
    let cluster = Controller::start();
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    run("price set --ipv4 monthly=1").says(2, "--currency");
    run("price set --ipv4 hourly=0,002").says(2, "hourly=0.01");
    run("price set --currency eur --ipv4 monthly=1 --backup monthly=2 --traffic 0.5").says(0, "");
    let list = run("price set --ipv4 hourly=0.002 --backup none -o json").json();
    assert_eq!(
        json!([list["ipv4_address"], list["backup"], list["traffic_per_gib"]]),
        json!([{"hourly": "0.002", "monthly": "1.00"}, null, "0.50"])
    );

    run("plan create small --memory 1GiB --disk 9GiB --orderable true --price hourly=0.01")
        .says(0, "");
    run("plan set small --price monthly=5").says(0, "");
    prints(
        run("plan set small --vcpus 2"),
        "yes\nprice         0.01 EUR/hour, at most 5.00 EUR/month",
    );
    run("plan set small --price none --orderable false").says(0, "");
    prints(run("plan list"), "NETWORK\n");

    run("tenant create acme --ordering true").says(0, "");
    assert_eq!(run("tenant set acme --spending-limit 0").stderr, "");
    prints(run("statement show --tenant acme"), "limit         0.00 EUR");
    run("tenant set acme --spending-limit none").says(0, "");
    run("statement list --month 2020-01").says(2, "a month from");
    for line in ["statement show", "firewall shared list", "vps order --plan small --image a"] {
        run(line).says(2, "--tenant is required");
    }
}

const ORDER: &str = "vps order --plan small --image debian";

/// A cluster with plans and prices, and the token of a tenant whose limit allows two servers.
pub(super) fn shop() -> (Cluster, String) {
    let cluster = Cluster::start();
    for line in [
        "network create lan --subnet 10.0.0.0/24",
        "price set --currency EUR --volume hourly=0.001",
        "plan create small --memory 128MiB --disk 1GiB --network lan --orderable true --price hourly=0.01",
        "plan create large --memory 128MiB --disk 2GiB --network lan",
        "tenant create acme --ordering true --spending-limit 20",
    ] {
        cluster.ok(line);
    }
    let token = cluster.ok("token create new --role tenant --tenant acme --may-order");
    (cluster, token)
}

#[test]
fn a_tenant_orders_only_with_that_right_and_within_its_limit() {
    let (cluster, token) = shop();
    let old = cluster.ok("token create old --role tenant --tenant acme");
    shell(&cluster, &old)(ORDER).says(9, "may order");
    let acme = shell(&cluster, &token);
    assert_eq!(acme("plan list -o name").stdout, "plans/small\n");
    prints(acme("plan show small"), "0.01 EUR/hour");
    for name in ["web1", "web2"] {
        acme(&format!("{ORDER} {name}")).says(0, "");
    }
    acme(ORDER).says(5, "spending limit");
    prints(acme("domain list"), "web2\n");
}

#[test]
fn an_order_uses_firewalls_groups_keys_and_networks_by_display_name() {
    let (cluster, token) = shop();
    let acme = shell(&cluster, &token);
    acme("firewall shared create web").says(0, "");
    prints(acme("firewall shared allow web in tcp/443"), "tcp/443");
    acme("placement-group create spread").says(0, "");
    acme(&format!("{ORDER} --firewall nope")).says(3, "no firewall is named");
    acme(&format!("{ORDER} web1 --placement-group spread --firewall web --label a=b")).says(0, "");
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().display();
    std::fs::write(format!("{dir}/key"), format!("{KEY} ann@desk")).unwrap();
    acme(&format!("ssh-key add {dir}/key")).says(0, "");
    acme("network create acme--back --mode private --subnet 10.9.0.0/24").says(0, "");
    let more = "--placement-group spread --stored-key ann@desk --private-network back";
    acme(&format!("{ORDER} web2 {more}")).says(0, "");
    for part in [KEY, "networks/acme--back", r#""host_name": "web2""#] {
        prints(acme("domain show web2 -o json"), part);
    }
    acme(&format!("backup create web1 {dir}/saved --name monday")).says(0, "");
    let manifest = std::fs::read_to_string(format!("{dir}/saved/backups/monday.json")).unwrap();
    for part in ["FIREWALL_ACTION_DROP", r#""443""#, "ordered_by_tenant"] {
        assert!(manifest.contains(part), "{part}: {manifest}");
    }
    prints(acme("firewall shared attach web web2"), "web1,web2");
    prints(acme("firewall shared detach web web1"), "used by       web2\n");
    prints(acme("firewall shared remove web 1"), "allows no incoming");
    acme("placement-group remove web2").says(0, "");
    prints(cluster.line("placement-group list --tenant acme"), "web1\n");
    prints(acme("placement-group add spread web2"), "web1,web2");
    acme("domain delete web2 --force --yes").says(0, "");
    for line in ["firewall shared delete web", "placement-group delete spread"] {
        prints(acme(line), "is deleted");
    }
}

#[test]
fn a_server_is_renamed_protected_resized_and_charged() {
    let (cluster, token) = shop();
    let acme = shell(&cluster, &token);
    acme(&format!("{ORDER} web1 --label a=b")).says(0, "");
    acme("resource set domain web1 --display-name shop --label c=d --delete-protection true")
        .says(0, "");
    prints(acme("domain show shop"), "a=b,c=d");
    acme("domain delete shop --force --yes").says(4, "protected");
    acme("resource set domain shop --display-name =1+1").says(0, "");
    prints(acme("resource list domain --selector a=b"), "=1+1");
    prints(acme("statement show"), "plans/small");
    let line = r#","'=1+1",plan,"plans/small",1,1,0.01,,0.01,EUR,false"#;
    prints(cluster.line("statement list --csv"), line);

    acme(&format!("{ORDER} web2")).says(0, "");
    acme("domain stop web2 --force").says(0, "");
    cluster.ok("plan set large --orderable true");
    acme("vps change-plan web2 large").says(0, "");
}

#[test]
fn a_tenants_volume_outlives_its_server() {
    let (cluster, token) = shop();
    let acme = shell(&cluster, &token);
    acme(&format!("{ORDER} web1")).says(0, "");
    acme("domain stop web1 --force").says(0, "");
    // A tenant's ISOs are not volumes of its own.
    acme("domain cdrom web1 nope").says(3, "images/nope");
    prints(acme("volume create data --size 1GiB --for web1"), "acme--data is created");
    acme("volume resize data --size 2GiB").says(0, "");
    prints(acme("volume attach data web1"), "is attached to vps-");
    prints(acme("volume list --domain web1"), "2 GiB");
    prints(acme("volume detach data"), "is detached\n");
    acme("volume attach data web1").says(0, "");
    acme("domain delete web1").says(0, "its 1 disk ");
    assert_eq!(acme("volume show data -o json").json()["domain"], "");
    prints(acme("volume delete data --yes"), "is deleted");
}

#[test]
fn a_tenant_replaces_a_gateway_and_keeps_its_address() {
    let (cluster, token) = shop();
    let acme = shell(&cluster, &token);
    acme(
        "network create acme--back --mode private --subnet 10.9.0.0/24 --route 0.0.0.0/0=10.9.0.9",
    )
    .says(0, "");
    prints(acme("floating create acme--gate --primary"), "(10.0.0.1) is unassigned");
    let gateway = format!("{ORDER} gate --primary-address gate --private-network back");
    acme(&gateway).says(0, "");
    prints(acme("network aliases back gate 10.9.0.9"), "has 10.9.0.1 10.9.0.9\n");
    prints(acme("network aliases back gate none"), "has 10.9.0.1\n");
    acme(&format!("{ORDER} db --without-ipv4 --without-ipv6")).says(2, "private_networks");
    acme("domain delete gate --force --yes").says(0, "");
    acme(&gateway).says(0, "");
    let kept = acme("floating set gate --delete-with-domain true -o json").json();
    assert_eq!(json!([kept["state"], kept["delete_with_domain"]]), json!(["assigned", true]));

    prints(acme("network set back --route 0.0.0.0/0=10.9.0.1"), "0.0.0.0/0 via 10.9.0.1\n");
    acme("network set back --route 10.8.0.0/16=none").says(2, "no route");
    assert_eq!(acme("network set back --route 0.0.0.0/0=none -o json").json()["routes"], json!([]));
}

#[test]
fn concurrent_commands_of_a_tenant_lose_nothing() {
    let (cluster, token) = shop();
    let acme = shell(&cluster, &token);
    acme("network create acme--back --mode private --subnet 10.9.0.0/24").says(0, "");
    acme("firewall shared create web").says(0, "");
    acme(&format!("{ORDER} web1 --firewall web --private-network acme--back")).says(0, "");
    for (change, show, expected) in [
        ("firewall deny web1 in tcp/700N", "firewall show web1", "tcp/700N"),
        ("firewall shared allow web in tcp/800N", "firewall shared show web", "tcp/800N"),
        ("resource set domain web1 --label keyN=a", "resource list domain", "keyN=a"),
        (
            "network set acme--back --route 10.N.0.0/16=10.9.0.9",
            "network show acme--back",
            "10.N.0.0/16",
        ),
    ] {
        let numbers = ["1", "2", "3", "4"];
        std::thread::scope(|scope| {
            for line in numbers.map(|number| change.replace('N', number)) {
                let acme = &acme;
                scope.spawn(move || {
                    acme(&line).says(0, "");
                });
            }
        });
        let shown = acme(show).stdout;
        assert!(
            numbers.iter().all(|n| shown.contains(&expected.replace('N', n))),
            "{change}: {shown}"
        );
    }
    let shown = acme("firewall show web1").stdout;
    let [_, public, private] = shown.split("interface     ").collect::<Vec<_>>()[..] else {
        panic!("{shown}")
    };
    assert!(public.contains("incoming      drop") && public.contains("tcp/8001"), "{shown}");
    assert!(private.contains("incoming      accept") && !private.contains("tcp/8001"), "{shown}");
}
