//! `backup restore` recreates a deleted domain from its backup, and cleans up if it is interrupted.
//! The controller decides what the domain inherits: see `controller/tests/billing/recreate.rs`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use drover_proto::v1::{
    BackupPolicy, CloudInit, Contract, Disk, DiskLimits, Domain, DomainSpec, DomainState,
    DrainPolicy, FailoverMode, FailoverPolicy, NetworkInterface, OperationKind, OperationState,
};

use crate::{
    common::{Ended, Running, run},
    fake_controller::{Member, Script},
    fake_snapshots::{BLOCK, Content},
    operation,
};

const USER_DATA: &str = "#cloud-config\nchpasswd: {list: 'debian:s3cret'}\n";

/// A member whose domain web1 was backed up as `one` and then deleted.
struct Deleted {
    member: Member,
    folder: tempfile::TempDir,
    spec: DomainSpec,
    disks: Vec<Vec<u8>>,
}

fn specification() -> DomainSpec {
    let disk = |image: &str, size_bytes: usize| Disk {
        image: image.to_owned(),
        pool: "ssd".to_owned(),
        size_bytes: size_bytes as u64,
        ..Disk::default()
    };
    let data = Disk {
        read_only: true,
        limits: Some(DiskLimits { requests_per_second: 500, ..DiskLimits::default() }),
        ..disk("", BLOCK)
    };
    let interface = NetworkInterface {
        mac: "52:54:00:00:00:01".to_owned(),
        network: "networks/lan".to_owned(),
        addresses: vec!["10.0.0.5".to_owned()],
        ..NetworkInterface::default()
    };
    let cloud_init = CloudInit {
        host_name: "www".to_owned(),
        ssh_authorized_keys: vec!["ssh-ed25519 AAAA me".to_owned()],
        user_data: USER_DATA.to_owned(),
    };
    let mut spec = DomainSpec {
        vcpus: 2,
        memory_bytes: 1 << 30,
        disks: vec![disk("images/debian13", 2 * BLOCK), data],
        interfaces: vec![interface],
        cloud_init: Some(cloud_init),
        labels: [("tier".to_owned(), "gold".to_owned())].into(),
        backup: Some(Box::new(BackupPolicy {
            target: "backupTargets/nas".to_owned(),
            keep_manual: Some(0),
            ..BackupPolicy::default()
        })),
        failover: Some(FailoverPolicy { mode: FailoverMode::Rebuild.into(), priority: 5 }),
        ..DomainSpec::default()
    };
    spec.set_drain_policy(DrainPolicy::Stay);
    spec
}

fn contract() -> Contract {
    Contract { plan: "plans/small".to_owned(), plan_version: 3, ..Contract::default() }
}

impl Deleted {
    fn new() -> Self {
        let spec = specification();
        let domain = Domain {
            name: "domains/web1".to_owned(),
            uid: "0b1c".to_owned(),
            external_id: "42".to_owned(),
            contract: Some(contract()),
            spec: Some(spec.clone()),
            ..Domain::default()
        };
        let mut content = Content { domains: Some(BTreeMap::new()), ..Content::default() };
        content.create(domain).unwrap();
        let disks = vec![vec![7; 2 * BLOCK], vec![9; BLOCK]];
        content.disks.clone_from(&disks);
        let it = Self::with(content, tempfile::tempdir().unwrap(), spec, disks);
        assert_eq!(
            it.backup(&["create", "web1", it.path().to_str().unwrap(), "--name=one"]).code,
            0
        );
        it.member.node().domains.as_mut().unwrap().clear();
        it.member.node().disks.clear();
        it
    }

    fn with(
        node: Content,
        folder: tempfile::TempDir,
        spec: DomainSpec,
        disks: Vec<Vec<u8>>,
    ) -> Self {
        let accepted = operation(OperationKind::ReinstallDomain, OperationState::Succeeded, "");
        let member =
            Member::start(Script { accepted, node, has_backups: true, ..Script::default() });
        Self { member, folder, spec, disks }
    }

    fn path(&self) -> PathBuf {
        self.folder.path().join("web1")
    }

    fn backup(&self, args: &[&str]) -> Ended {
        run(self.member.address(), &[&["backup"], args].concat())
    }

    fn restore(&self, more: &[&str]) -> Ended {
        self.backup(&[&["restore", self.path().to_str().unwrap(), "one"], more].concat())
    }

    fn domain(&self, name: &str) -> Option<Domain> {
        self.member.node().domains.as_ref().unwrap().get(name).cloned()
    }

    #[track_caller]
    fn nothing_is_left(&self) {
        let node = self.member.node();
        assert!(node.domains.as_ref().unwrap().is_empty(), "{:?}", node.domains);
        assert!(node.images.is_empty(), "{:?}", node.images.keys());
    }
}

/// Disks, sizes, limits, labels, policies, addresses and keys are restored, and the domain starts.
#[test]
fn a_deleted_domain_comes_back_as_it_was() {
    let world = Deleted::new();
    let ended = world.restore(&[]);
    let said = "web1 is created from one: running on host1, 10.0.0.5\n";
    assert_eq!((ended.code, ended.stdout.as_str()), (0, said), "{ended:#?}");
    assert!(ended.stderr.contains("cloud-init will not run the backup's user data again"));
    assert!(world.member.node().disks == world.disks);
    let domain = world.domain("domains/web1").unwrap();
    assert_eq!(domain.state(), DomainState::Running);
    let mut spec = domain.spec.unwrap();
    let seed = spec.cloud_init.take().unwrap();
    assert_eq!((&*seed.host_name, seed.ssh_authorized_keys.len()), ("www", 1));
    assert_eq!(seed.user_data, "#cloud-config\nssh_deletekeys: false\n");
    let mut expected = DomainSpec { cloud_init: None, ..world.spec.clone() };
    for (place, disk) in expected.disks.iter_mut().enumerate() {
        disk.volume = format!("volumes/web1-{place}");
    }
    assert_eq!(spec, expected);
    assert!(world.member.node().images.is_empty());
    let reinstalls = world.member.asked().did;
    let reinstalls: Vec<_> = reinstalls.iter().filter(|did| did.starts_with("reinstall")).collect();
    assert!(reinstalls.iter().all(|did| did.ends_with(", which it is not made of")));

    // The domain now exists, so the same command attempts an in-place restore.
    world.restore(&[]).says(4, "web1 is running: only a stopped domain can be restored");
    world.restore(&["--memory=1G"]).says(2, "error: --memory: web1 exists, so only its disks");
    let listed = world.backup(&["list", world.path().to_str().unwrap(), "-o=json"]);
    assert_eq!(listed.json()[0]["specification"]["labels"]["tier"], "gold");
    assert!(!listed.stdout.contains("s3cret"), "{listed:#?}");
}

#[test]
fn a_vps_keeps_its_plan_and_external_id_or_the_command_warns() {
    for is_plan_deleted in [false, true] {
        let world = Deleted::new();
        world.member.node().taken.extend(is_plan_deleted.then(|| contract().plan));
        let ended = world.restore(&[]);
        assert_eq!(ended.code, 0, "{ended:#?}");
        assert_eq!(ended.stderr.contains("has no plan and is not billed"), is_plan_deleted);
        let sent = world.member.asked().recreations[0].domain.clone().unwrap();
        assert_eq!((sent.contract, sent.external_id.as_str()), (Some(contract()), "42"));
    }
}

/// Flags can change the name, size, network and key, leave the copy stopped, and rerun user data.
#[test]
fn a_copy_may_differ() {
    let world = Deleted::new();
    let ended = world.restore(&[
        "--name=web2",
        "--stopped",
        "--memory=2G",
        "--vcpus=4",
        "--network=dmz",
        "--pool=hdd",
        "--run-user-data",
        "--host-name=new",
        "-o=json",
    ]);
    assert_eq!(ended.code, 0, "{ended:#?}");
    let json = ended.json();
    assert_eq!((&json["state"], &json["created"]), (&"stopped".into(), &true.into()));
    assert!(world.domain("domains/web1").is_none());
    let spec = world.domain("domains/web2").unwrap().spec.unwrap();
    assert_eq!((spec.memory_bytes, spec.vcpus), (2 << 30, 4));
    assert_eq!(spec.cloud_init.unwrap().user_data, USER_DATA);
    let sent = world.member.asked().recreations.remove(0);
    assert_eq!(sent.interfaces[0].network, "networks/dmz");
    assert_eq!(sent.new_domain.unwrap().pool, "hdd");
    assert_eq!(sent.cloud_init.unwrap().host_name, "new");
    world.restore(&["--name=web2"]).says(4, "error: web2 already exists: choose another --name");
}

/// Replaced addresses are reported.
#[test]
fn unavailable_resources_are_replaced() {
    let world = Deleted::new();
    let taken = ["52:54:00:00:00:01", "10.0.0.5"];
    world.member.node().taken = taken.map(str::to_owned).to_vec();
    let ended = world.restore(&[]);
    assert_eq!(ended.code, 0, "{ended:#?}");
    for said in [
        "interface 0: 52:54:00:00:00:01 is in use; the new MAC address is 52:54:00:00:00:99",
        "interface 0: 10.0.0.5 is not available; it now has 10.0.0.99",
    ] {
        assert!(ended.stderr.contains(said), "no \"{said}\": {ended:#?}");
    }
    assert!(world.member.node().disks == world.disks);

    let world = Deleted::new();
    world.member.node().taken = vec!["networks/lan".to_owned()];
    world
        .restore(&[])
        .says(3, "error: the backup uses networks/lan, which does not exist")
        .says(3, "--network or --net");
    world.nothing_is_left();
}

/// An older backup has no specification, so the error lists the required flags.
#[test]
fn an_older_backup_needs_flags() {
    let world = Deleted::new();
    let file = world.path().join("backups/one.json");
    let mut manifest: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    assert!(manifest.as_object_mut().unwrap().remove("specification").is_some());
    std::fs::write(&file, manifest.to_string()).unwrap();
    let refused = world.restore(&[]);
    refused.says(2, "error: --memory is required: one was created by an older vpsctl");
    let ended = world.restore(&["--memory=1GiB", "--network=lan", "--cloud-init"]);
    assert_eq!(ended.code, 0, "{ended:#?}");
    assert!(world.member.node().disks == world.disks);
    let spec = world.domain("domains/web1").unwrap().spec.unwrap();
    assert_eq!((spec.vcpus, spec.memory_bytes, spec.disks.len()), (1, 1 << 30, 2));
    assert_eq!(spec.disks[0].pool, "ssd");
}

/// A mistyped name does not create a domain.
#[test]
fn a_different_name_requires_the_name_flag() {
    let world = Deleted::new();
    world
        .restore(&["wbe1", "--yes"])
        .says(3, "error: there is no domain wbe1, and one is a backup");
    world.restore(&["web1", "--disk=0"]).says(2, "error: --disk: there is no domain web1");
    world.restore(&["web1", "--name=web2"]).says(2, "cannot be used with");
    world.nothing_is_left();
}

/// After Ctrl-C during a disk write, or a corrupt block, the domain and its images are deleted.
#[test]
fn an_aborted_restore_is_rolled_back() {
    let Deleted { member, folder, spec, disks } = Deleted::new();
    drop(member);
    let node = Content { domains: Some(BTreeMap::new()), ..Content::default() };
    let running = operation(OperationKind::ReinstallDomain, OperationState::Running, "making it");
    let script = Script {
        accepted: operation(OperationKind::DeleteDomain, OperationState::Succeeded, ""),
        filling: Some(running.clone()),
        watch: vec![running],
        node: node.clone(),
        has_backups: true,
        ..Script::default()
    };
    let world = Deleted { member: Member::start(script), folder, spec, disks };
    let path = world.path();
    let args = ["backup", "restore", path.to_str().unwrap(), "one"];
    let mut restoring = Running::start(world.member.address(), &args);
    restoring.wait_for("reinstall domain web1: making it");
    restoring.signal("INT");
    let (code, lines) = restoring.end();
    assert_eq!(code, 130, "{lines:#?}");
    assert!(
        lines.contains(&"error: creating web1 from one was interrupted".to_owned()),
        "{lines:#?}"
    );
    world.nothing_is_left();

    let block = std::fs::read_dir(path.join("blocks")).unwrap().next().unwrap().unwrap().path();
    let block = std::fs::read_dir(block).unwrap().next().unwrap().unwrap().path();
    std::fs::write(&block, b"rotten").unwrap();
    let Deleted { folder, spec, disks, .. } = world;
    let world = Deleted::with(node, folder, spec, disks);
    world.restore(&[]).says(1, "is damaged: ");
    world.nothing_is_left();
}

/// A target that this cluster lacks must not prevent the restore.
#[test]
fn policies_come_back_unless_the_target_is_missing() {
    let world = Deleted::new();
    world.member.node().taken.push("backupTargets/nas".to_owned());
    world.restore(&[]).says(0, "web1 has lost its backup policy: this cluster has no target nas");
    let spec = world.domain("domains/web1").unwrap().spec.unwrap();
    assert_eq!((spec.backup, spec.failover), (None, world.spec.failover));
}
