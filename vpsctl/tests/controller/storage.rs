//! Text and JSON output for volumes, snapshots, images and networks.

use serde_json::json;

use super::{Controller, fake_nodes::Cluster};

/// A table's last row with single spaces, so that the columns' widths do not matter.
fn last_row(table: &str) -> String {
    Vec::from_iter(table.lines().last().unwrap().split_whitespace()).join(" ")
}

#[test]
fn volumes_are_listed_and_shown() {
    let cluster = Cluster::with_domain();
    cluster.ok("volume create data --size=1GiB --node=b");
    let table = cluster.ok("volume list --domain web1");
    assert_eq!(table.lines().count(), 2, "{table}");
    assert!(last_row(&table).starts_with("web1-0 ready web1 a ssd 1 GiB "), "{table}");
    assert!(table.contains("debian"), "{table}");
    assert!(cluster.ok("volume show web1-0").contains("size          1 GiB"));
    assert_eq!(cluster.json("volume show web1-0")["size_bytes"], 1 << 30);
    cluster.line("volume show none").says(3, "hint: vpsctl volume list shows");
}

/// vpsctl requests pages of 100.
#[test]
fn a_list_has_all_pages() {
    let cluster = Controller::start();
    std::thread::scope(|scope| {
        for first in 0..3 {
            let create =
                |index| cluster.ok(&format!("network create n{index} --subnet=10.0.{index}.0/24"));
            scope.spawn(move || (first..101).step_by(3).map(create).count());
        }
    });
    assert_eq!(cluster.ok("network list -o name").lines().count(), 101);
}

#[test]
fn a_volume_is_attached_detached_and_deleted() {
    let cluster = Cluster::with_domain();
    cluster.ok("domain stop web1");
    cluster.ok("volume create data --size=1GiB --for=web1");
    let said = cluster.ok("volume attach data web1 --read-only --limits iops=500");
    assert_eq!(said, "data is attached to web1 as its last disk\n");
    let disk = &cluster.json("domain show web1")["spec"]["disks"][1];
    assert_eq!(
        json!([disk["read_only"], disk["limits"]["requests_per_second"]]),
        json!([true, 500])
    );
    cluster.line("volume delete data").says(4, "domains/web1");
    assert_eq!(cluster.ok("volume detach data"), "data is detached and remains on a\n");
    assert_eq!(cluster.json("volume attach data web1")["domain"], "domains/web1");
    cluster.ok("volume detach data");
    assert_eq!(cluster.ok("volume delete data"), "data is deleted\n");
    cluster.line("volume attach none web1").says(3, "volumes/none");
}

#[test]
fn a_snapshot_is_seen_restored_and_deleted() {
    let cluster = Cluster::with_domain();
    assert!(cluster.ok("snapshot create web1 before").starts_with("created a snapshot of web1"));
    let table = cluster.ok("snapshot list --domain=web1");
    assert!(table.starts_with("NAME     STATE   DOMAIN   NODE"), "{table}");
    assert!(last_row(&table).starts_with("before ready web1 a 1 1 GiB "), "{table}");
    let page = cluster.ok("snapshot show before");
    for text in ["filesystems   frozen by the guest agent\n", "disk          web1-0: 1 GiB in ssd"]
    {
        assert!(page.contains(text), "no \"{text}\" in\n{page}");
    }
    assert_eq!(cluster.json("snapshot list")[0]["quiesced"], true);
    cluster.ok("domain stop web1");
    let restored = cluster.ok("snapshot restore before --yes");
    assert!(restored.starts_with("restored the disks of web1 from the snapshot"), "{restored}");
    assert_eq!(cluster.ok("snapshot delete snapshots/before --yes"), "before is deleted\n");
    cluster
        .line("snapshot show before")
        .says(3, "hint: vpsctl snapshot list shows the existing snapshots");
}

#[test]
fn images_are_listed_shown_and_deleted() {
    let cluster = Cluster::start();
    let table = cluster.ok("image list");
    let digest = cluster.json("image show debian")["digest"].as_str().unwrap().to_owned();
    assert!(last_row(&table).starts_with(&format!("debian 1 MiB {} ", &digest[..12])), "{table}");
    assert!(digest.len() == 64 && cluster.ok("image show images/debian").contains(&digest));
    let said = "debian is deleted; volumes created from it are not affected\n";
    assert_eq!(cluster.ok("image delete debian"), said);
    for verb in ["show", "delete"] {
        cluster.line(&format!("image {verb} debian")).says(3, "hint: vpsctl image list shows");
    }
    assert_eq!(Cluster::start().json("image delete debian"), json!({"name": "images/debian"}));
}

#[test]
fn networks_are_created_as_typed() {
    let cluster = Controller::start();
    let line = ["network", "create", "lan", "--subnet=10.0.0.0/24"];
    for (flag, expected) in [
        ("--subnet=10.0.0.0", "a subnet such as 10.0.0.0/24 or 2001:db8::/64"),
        ("--subnet=10.0.0.5/24", "accepted: 10.0.0.0/24"),
        ("--gateway=10.0.0.1/24", "accepted: 10.0.0.1 without a prefix length"),
        ("--dns=here", "an IP address is expected"),
        ("--first=10.0.0.256", "an IPv4 or IPv6 unicast address"),
        ("--ipv6-subnet=10.0.0.0/24", "an IPv6 subnet is expected"),
        ("--ipv6-gateway=10.0.0.1", "an IPv6 address is expected"),
    ] {
        let kept = line.iter().filter(|a| !(a.starts_with("--subnet") && flag.contains("subnet")));
        let args: Vec<_> = kept.copied().chain([flag]).collect();
        cluster.run(&args).says(2, expected);
    }
    cluster.run(&line[..3]).says(2, "--subnet <SUBNET>");
    let create = |name: &str, flags: &str, fields: &str| {
        let network = cluster.json(&format!("network create {name} {flags}"));
        json!(Vec::from_iter(fields.split(' ').map(|field| &network[field])))
    };
    assert_eq!(
        create(
            "lan",
            "--subnet=10.0.0.0/24 --gateway=10.0.0.1 --dns=10.0.0.53 --dns=10.0.0.54 --first=10.0.0.100 \
             --last=10.0.0.199 --bridge=br1",
            "gateway name_servers first_address last_address bridge addresses_total"
        ),
        json!(["10.0.0.1", ["10.0.0.53", "10.0.0.54"], "10.0.0.100", "10.0.0.199", "br1", 100])
    );
    assert_eq!(
        create(
            "six",
            "--ipv6-subnet=2001:DB8::/64 --ipv6-gateway=fe80::1 --dns=9.9.9.9,1.1.1.1 \
             --ipv6-first=2001:db8::100 --ipv6-last=2001:db8::1ff",
            "ipv6_subnet ipv6_gateway name_servers ipv6_first_address ipv6_last_address"
        ),
        json!([
            "2001:db8::/64",
            "fe80::1",
            ["9.9.9.9", "1.1.1.1"],
            "2001:db8::100",
            "2001:db8::1ff"
        ])
    );
    let single = cluster.ok("network create one --subnet=203.0.113.7/32 --gateway=10.0.0.1");
    let note = "routed individually, because the gateway 10.0.0.1 is outside 203.0.113.7/32\n";
    assert!(single.ends_with(note), "{single}");
}

#[test]
fn networks_are_listed_and_shown_with_their_use() {
    let cluster = Cluster::start();
    cluster.ok("network create lan --subnet=10.0.0.0/24 --gateway=10.0.0.1 --dns=9.9.9.9,1.1.1.1");
    cluster.ok("domain create web1 --memory=128MiB --kernel=/k --network=lan");
    let table = cluster.ok("network list");
    let row = "lan 10.0.0.0/24 10.0.0.1 9.9.9.9 1.1.1.1 - 1 / 253 ";
    assert!(last_row(&table).starts_with(row) && table.contains("bridged"), "{table}");
    let page = cluster.ok("network show lan");
    for line in ["addresses     1 of 253 in use\n", "bridge        the node's default\n"] {
        assert!(page.contains(line), "{page}");
    }
    cluster.line("network delete lan").says(4, "networks/lan is in use by domains/web1");
    cluster.line("network show none").says(3, "hint: vpsctl network list");
}
