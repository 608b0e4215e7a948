//! Lifecycle commands on domains: their effect, their output, and client-side validation.

use serde_json::json;

use super::{
    common::{Running, run},
    fake_nodes::Cluster,
};

const NOBODY: &str = "127.0.0.1:1";

/// Each command prints one line, or with `--detach` its operation, or that as JSON.
#[test]
fn each_command_reports_its_result() {
    let cluster = Cluster::with_domain();
    for round in ["text", "detached", "json"] {
        for (line, said) in [
            ("domain stop web1", "web1 is stopped"),
            ("domain reinstall web1 --yes", "web1 is reinstalled"),
            ("domain rescue web1 --image debian", "web1 is running in rescue mode"),
            ("domain stop web1", "web1 is stopped"),
            ("domain rescue web1 --end", "web1 has left rescue mode"),
            ("domain start web1", "web1 is started"),
            ("domain save web1", "web1 is saved"),
            ("domain start web1 --discard-saved", "web1 is started"),
            (&format!("snapshot create web1 {round}"), "created a snapshot of web1"),
            (&format!("volume create {round} --size=1MiB"), &*format!("{round} is created")),
        ] {
            match round {
                "text" => assert!(cluster.ok(line).starts_with(said), "{line}"),
                "json" => assert_eq!(cluster.json(line)["state"], "succeeded", "{line}"),
                _ => {
                    let operation = cluster.ok(&format!("{line} --detach"));
                    assert!(operation.starts_with("operations/"), "{line}: {operation}");
                    cluster.ok(&format!("operation wait {}", operation.trim_end()));
                }
            }
        }
    }
}

#[test]
fn a_reinstall_takes_a_disk_an_image_and_a_host_name() {
    let cluster = Cluster::start();
    cluster.ok("domain create web1 --memory=128MiB --disk=image=debian --disk=size=1GiB --stopped");
    cluster.ok("domain reinstall web1 --disk=1 --image=debian --yes");
    cluster.ok("domain reinstall web1 --host-name=www --yes");
    let spec = &cluster.json("domain show web1")["spec"];
    assert_eq!(
        json!([spec["disks"][1]["image"], spec["cloud_init"]["host_name"]]),
        json!(["images/debian", "www"])
    );
}

#[test]
fn a_volume_is_created_where_its_flags_say() {
    let cluster = Cluster::with_domain();
    for (name, flags, expected) in [
        ("one", "--size=2GiB --pool=ssd --node=b", json!(["nodes/b", 2_u64 << 30, ""])),
        ("two", "--size=1G --for=web1", json!(["nodes/a", 1 << 30, ""])),
        ("three", "--image=debian --node=a", json!(["nodes/a", 1 << 20, "images/debian"])),
    ] {
        cluster.ok(&format!("volume create {name} {flags}"));
        let volume = cluster.json(&format!("volume show {name}"));
        assert_eq!(json!([volume["node"], volume["size_bytes"], volume["image"]]), expected);
    }
}

/// A disk's size and limits are merged into one change, and omitted settings are unchanged.
#[test]
fn a_resize_changes_what_it_names() {
    let cluster = Cluster::start();
    let disks = "--disk=image=debian,iops=9 --disk=size=1GiB";
    cluster.ok(&format!("domain create web1 --memory=128MiB {disks} --stopped"));
    let resized = |flags: &str| {
        assert!(cluster.ok(&format!("domain resize web1 {flags}")).starts_with("web1"));
        let spec = &cluster.json("domain show web1")["spec"];
        let iops = [0, 1].map(|index| {
            spec["disks"][index]["limits"]["requests_per_second"].as_u64().unwrap_or(0)
        });
        json!([spec["vcpus"], spec["memory_bytes"], spec["disks"][1]["size_bytes"], iops])
    };
    let disks = resized("--disk=1=2GiB --limit=1=iops=500,bps=1MiB --limit=0=none");
    assert_eq!(disks, json!([1, 128 << 20, 2_u64 << 30, [0, 500]]));
    assert_eq!(resized("--limit=1=bps=2MiB"), disks);
    assert_eq!(resized("--vcpus=4 --memory=1GiB"), json!([4, 1 << 30, 2_u64 << 30, [0, 500]]));
}

/// Restoring a domain that is not saved reports its actual state.
#[test]
fn a_restore_needs_a_saved_domain() {
    let cluster = Cluster::with_domain();
    cluster.ok("domain save web1");
    assert!(cluster.ok("domain show web1").contains("state         saved"));
    assert!(cluster.ok("domain restore web1").starts_with("web1 is started"));
    cluster.ok("domain stop web1");
    cluster
        .line("domain restore web1")
        .says(4, "error: web1 is stopped: only a saved domain can be restored");
}

fn decline_on_a_terminal(cluster: &Cluster, line: &str) {
    let mut asked = Running::on_a_terminal(&cluster.address, &Vec::from_iter(line.split(' ')));
    asked.type_in("n\n");
    asked.wait_for("error: not confirmed: nothing was changed");
    assert_eq!(asked.end().0, 1);
}

/// Destructive commands prompt on a terminal, and otherwise require --yes.
#[test]
fn destructive_commands_require_confirmation() {
    let cluster = Cluster::with_domain();
    cluster.ok("snapshot create web1 before");
    cluster.ok("domain stop web1");
    let state =
        || ["operation", "snapshot"].map(|kind| cluster.ok(&format!("{kind} list -o name")));
    let before = state();
    for (line, expected) in [
        ("domain reinstall web1", "all data on disk 0 of web1 will be lost"),
        (
            "snapshot restore before",
            "all changes to the domain's disks since snapshot before will be lost: web1-0",
        ),
        ("snapshot delete before", "snapshot before will be lost"),
    ] {
        cluster
            .line(line)
            .says(2, "error: --yes is required without a terminal: ")
            .says(2, expected);
        decline_on_a_terminal(&cluster, line);
    }
    assert_eq!(state(), before);
    let mut asked = Running::on_a_terminal(&cluster.address, &["domain", "reinstall", "web1"]);
    asked.type_in("yes\n");
    asked.wait_for("web1 is reinstalled");
    assert_eq!(asked.end().0, 0);
}

/// Scripts rely on these working without `--yes`.
#[test]
fn unconfirmed_deletions_print_a_warning() {
    let cluster = Cluster::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(1 << 20).unwrap();
    let import = format!("image import old --format raw --file {}", file.path().display());
    for (create, delete, lost) in [
        (
            "domain create web1 --memory=128MiB --disk=size=1GiB",
            "domain delete web1",
            "web1, its 1 disk (1 GiB) and its snapshots will be lost",
        ),
        (
            "volume create data --size=1GiB",
            "volume delete data",
            "volume data and its data will be lost",
        ),
        (
            &import,
            "image delete old",
            "image old will be lost; volumes created from it are not affected",
        ),
    ] {
        cluster.ok(create);
        decline_on_a_terminal(&cluster, delete);
        let ended = cluster.line(delete);
        ended.says(0, &format!("warning: {lost} (--yes hides this warning)"));
        assert!(ended.stdout.contains("is deleted"), "{ended:#?}");
        // An image can be imported again only once its nodes have removed it.
        let deadline = std::time::Instant::now() + crate::WAIT_MAX;
        while cluster.line(create).code != 0 {
            assert!(std::time::Instant::now() < deadline, "{create} keeps failing");
        }
        let quiet = cluster.line(&format!("{delete} --yes"));
        assert!(quiet.code == 0 && !quiet.stderr.contains("warning"), "{quiet:#?}");
    }
    // Without disks nothing is lost.
    cluster.ok("domain create web1 --memory=128MiB --kernel=/k --stopped");
    let ended = cluster.line("domain delete web1");
    assert!(ended.code == 0 && !ended.stderr.contains("warning"), "{ended:#?}");
}

/// Invalid arguments are rejected locally, with the accepted values.
#[test]
fn usage_errors_make_no_api_call() {
    for (line, expected) in [
        ("domain resize web1", "<--vcpus <N>|--memory <SIZE>|--disk <N=SIZE>|--limit <N=LIMITS>>"),
        ("domain resize web1 --vcpus 0", "accepted: 1 to 64"),
        ("domain resize web1 --memory 1X", "accepted: a number with KiB, MiB"),
        ("domain resize web1 --memory 1024", "(a number alone is in bytes)"),
        ("domain create Web_1 --memory 1G --kernel /k", "accepted: an id: 1 to 63 of a-z"),
        ("domain create web1 --memory 1G --kernel k", "accepted: an absolute path of a file on"),
        ("domain stop web1 --grace 2h", "accepted: at most 3600 s"),
        ("domain migrate web1 --downtime 20s", "error: --downtime: 20 s; accepted: a duration"),
        ("domain migrate web1 --bandwidth-max 100M", "write 100MiB, or a number of bytes"),
        ("domain resize web1 --disk 20GiB", "a disk number (counted from 0) and '=' are expected"),
        ("domain resize web1 --disk 0=1GiB --disk 0=2GiB", "--disk: disk 0 is given twice"),
        (
            "domain resize web1 --limit 0=iops",
            "unknown setting \"iops\"; accepted: iops= and bps=, or none",
        ),
        ("domain reinstall web1 --disk one", "invalid digit"),
        ("domain reinstall web1 --image volumes/a", "has the wrong resource type (volumes)"),
        ("domain rescue web1", "<--image <IMAGE>|--end|--allow-restart>"),
        ("domain rescue web1 --image a --end", "cannot be used with"),
        (
            "domain save nodes/a",
            "has the wrong resource type (nodes): web1 or domains/web1 is expected",
        ),
        ("domain restore a/b", "unexpected slash"),
        ("domain guest", "<DOMAIN>"),
        ("volume create data", "<--size <SIZE>|--image <IMAGE>>"),
        ("volume create a/b --size 1GiB", "unexpected slash"),
        ("volume create data --size 1000", "accepted: a multiple of 1 MiB"),
        ("volume delete domains/web1", "has the wrong resource type (domains)"),
        ("volume attach data", "<DOMAIN>"),
        ("volume detach snapshots/a", "has the wrong resource type (snapshots)"),
        ("snapshot create web1", "<SNAPSHOT>"),
        ("snapshot create snapshots/a web1", "has the wrong resource type (snapshots): web1 or"),
        (
            "snapshot restore volumes/a --yes",
            "has the wrong resource type (volumes): before-upgrade or",
        ),
        ("snapshot show a/b", "unexpected slash"),
        ("backup create web1 /tmp/x --name ../x", "1 to 100 of a-z"),
        ("backup delete /tmp a/b", "1 to 100 of a-z"),
        ("backup list /no/such/directory", "error: DIR: \"/no/such/directory\" does not exist"),
        ("backup list /usr", "error: DIR: \"/usr\" is not a backup directory"),
        ("backup verify /no/such/directory", "does not exist"),
        ("backup restore /no/such/directory a web1", "does not exist"),
    ] {
        let args: Vec<_> = line.split(' ').collect();
        run(NOBODY, &args).says(2, expected);
    }
}
