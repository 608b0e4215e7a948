//! `vpsctl domain import` on a host whose `virsh`, `qm` and `xl` are scripts.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::{Child, Command},
    time::{Duration, Instant},
};

use drover_proto::v1::{
    self, DiskBus, Domain, DomainState, OperationKind, OperationState, VolumeDigests,
    WriteVolumeRequest, WriteVolumeResponse, cluster_service_server::ClusterService,
};
use drover_storage::block_digests::{RANGE_BYTES, block_digests};
use drover_tpm_state::{SLOTS, Slot};
use futures::{StreamExt, stream};
use tonic::{Request, Response, Status, Streaming};

use crate::{
    common::{Ended, finish, vpsctl},
    fake_controller::{Answer, Flow, Member, Script, Scripted, not_scripted},
    fake_snapshots::{Content, TPM_ID},
    operation,
};

/// The tools of all three platforms. Each guest has a file `NAME.cfg`, and runs while `NAME.running`
/// exists. A guest writes to its disk as it shuts down. With `restarts`, it runs again after it has
/// been seen stopped once, and with `hangs` it never stops. With `saved` it is hibernated, and with
/// `elsewhere` another host writes to its disk at every query. With `on-shutdown`, that script runs
/// as it shuts down.
const TOOL: &str = r#"#!/bin/sh
cd "$(dirname "$0")" || exit 1
[ "$1" != --readonly ] || shift
tool=$(basename "$0") name=$3
[ "$tool" != qm ] || name=$2
[ "$tool" != xl ] || name=web1
state() {
    if [ -e "$name.running" ]; then echo "$1"; else echo "$2"; [ ! -e restarts ] || touch "$name.running"; fi
}
[ ! -e elsewhere ] || date +%s%N 1<> disk
if [ "$tool $1 $2" = 'xl list -l' ]; then
    echo '[{"domid": 7, "config": {"disks": [{"pdev_path": "disk"}]}}]'
    exit
fi
[ "$1" != dominfo ] || [ ! -e saved ] || echo 'Managed save:  yes'
case $tool:$1 in
    virsh:list) ls | sed -n 's/\.cfg$//p' ;;
    qm:list) echo VMID NAME; ls | sed -n 's/\.cfg$/ name/p' ;;
    xl:list) echo 'Name ID Mem VCPUs State Time(s)'; echo 'Domain-0 0 512 1 r----- 1.0'; state 'web1 7 64 1 -b---- 1.0' '' ;;
    *:dumpxml | *:config) cat "$name.cfg" ;;
    virsh:dominfo) [ -e "$name.cfg" ] && echo 'Autostart:  enable' && state 'State:  running' 'State:  shut off' ;;
    qm:status) state 'status: running' 'status: stopped' ;;
    virsh:vol-path) echo "$PWD/$5" ;;
    pvesm:path) echo "$PWD/disk" ;;
    *:shutdown) echo "$tool $*" >> changes; [ -e hangs ] || { printf last 1<> disk; rm "$name.running"; }; [ ! -e on-shutdown ] || sh on-shutdown ;;
    *) exit 1 ;;
esac
"#;

impl Scripted {
    /// Serves WriteVolume from the node's disks.
    pub(crate) async fn update_disk(
        &self,
        mut input: Streaming<WriteVolumeRequest>,
    ) -> Result<Flow<WriteVolumeResponse>, Status> {
        let first = input.message().await?.unwrap();
        let index: usize = first.name.rsplit('-').next().unwrap().parse().unwrap();
        let disk = self.node.lock().unwrap().disks[index].clone();
        let mut answers =
            vec![WriteVolumeResponse { size_bytes: disk.len() as u64, ..Default::default() }];
        answers.extend(disk.chunks(RANGE_BYTES).zip((0..).step_by(RANGE_BYTES)).map(
            |(data, offset)| {
                let digests = block_digests(&first.digest_key[..].try_into().unwrap(), data)
                    .into_flattened()
                    .into();
                let digests =
                    Some(VolumeDigests { offset, length_bytes: data.len() as u64, digests });
                WriteVolumeResponse { digests, ..Default::default() }
            },
        ));
        let node = self.node.clone();
        let writes = input.map(move |request| {
            let (request, mut node) = (request?, node.lock().unwrap());
            if node.is_full {
                return Err(Status::resource_exhausted("the pool is full"));
            }
            for extent in request.extents {
                let data = [&extent.data[..], &vec![0; extent.zero_bytes as usize]].concat();
                node.disks[index][extent.offset as usize..][..data.len()].copy_from_slice(&data);
            }
            Ok(WriteVolumeResponse { finished: request.finish, ..Default::default() })
        });
        Ok(Box::pin(stream::iter(answers.into_iter().map(Ok)).chain(writes)))
    }
}

#[tonic::async_trait]
impl ClusterService for Scripted {
    async fn get_policy(&self, _: Request<v1::GetPolicyRequest>) -> Answer<v1::ClusterPolicy> {
        let machine_version = self.script.machine_version;
        Ok(Response::new(v1::ClusterPolicy { machine_version, ..Default::default() }))
    }
    type BackupClusterStream = Flow<v1::BackupClusterResponse>;
    not_scripted! {
        get_status: v1::GetStatusRequest => v1::ClusterStatus,
        plan_balance: v1::PlanBalanceRequest => v1::BalancePlan,
        balance_cluster: v1::BalanceClusterRequest => v1::Operation,
        add_member: v1::AddMemberRequest => v1::Member,
        remove_member: v1::RemoveMemberRequest => v1::RemoveMemberResponse,
        replace_member: v1::ReplaceMemberRequest => v1::Member,
        backup_cluster: v1::BackupClusterRequest => Self::BackupClusterStream,
        set_policy: v1::SetPolicyRequest => v1::ClusterPolicy,
    }
}

/// A source host with one disk of 1 MiB, and the cluster that its guests move to.
struct Host {
    folder: tempfile::TempDir,
    member: Member,
}

impl Host {
    fn new() -> Self {
        Self::with_machine_version(7)
    }

    fn with_machine_version(machine_version: u32) -> Self {
        let member = Member::start(Script {
            machine_version,
            accepted: operation(OperationKind::CreateDomain, OperationState::Succeeded, ""),
            node: Content { domains: Some(Default::default()), ..Content::default() },
            ..Script::default()
        });
        let host = Self { folder: tempfile::tempdir().unwrap(), member };
        for tool in ["virsh", "qm", "pvesm", "xl"] {
            host.write(tool, TOOL);
            fs::set_permissions(host.path(tool), fs::Permissions::from_mode(0o755)).unwrap();
        }
        host.write("disk", &"data".repeat(1 << 18));
        host
    }

    fn with_libvirt_guest() -> Self {
        let host = Self::new();
        host.add_libvirt_guest("web1", "");
        host
    }

    fn add_libvirt_guest(&self, name: &str, devices: &str) {
        let text = format!(
            "<domain><name>{name}</name><memory>65536</memory><devices>{devices}\
             <disk><source file='disk'/><target dev='vda'/></disk>\
             <interface type='bridge'><mac address='52:54:00:00:00:07'/></interface></devices></domain>"
        );
        self.write(&format!("{name}.cfg"), &text);
        self.write(&format!("{name}.running"), "");
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn write(&self, name: &str, content: &str) {
        fs::write(self.path(name), content).unwrap();
    }

    fn import(&self, line: &str) -> Ended {
        let words: Vec<&str> = ["domain", "import"].into_iter().chain(line.split(' ')).collect();
        let mut command = vpsctl(self.member.address(), &words);
        command
            .current_dir(&self.folder)
            .env("PATH", format!("{}:/usr/bin:/bin", self.folder.path().display()));
        finish(command)
    }

    fn domain(&self) -> Option<Domain> {
        self.member.node().domains.as_ref().unwrap().get("domains/web1").cloned()
    }

    /// The commands that changed the source.
    fn changes(&self) -> String {
        fs::read_to_string(self.path("changes")).unwrap_or_default()
    }

    #[track_caller]
    fn assert_imported(&self) {
        assert_eq!(self.domain().unwrap().import_source, "");
        assert!(self.member.node().disks[0] == fs::read(self.path("disk")).unwrap());
    }
}

#[test]
fn a_running_guest_is_checked_precopied_and_finished() {
    let host = Host::with_libvirt_guest();
    let line =
        "web1 --from=libvirt --tenant=acme --plan=small --external-id=47 --address=192.0.2.7";
    let checked = host.import(&format!("{line} --dry-run --stop-source -ojson"));
    checked.says(0, "virsh autostart --disable web1");
    assert_eq!(
        (&checked.json()["state"], &checked.json()["spec"]["vcpus"]),
        (&"checked".into(), &1.into())
    );
    assert_eq!(host.domain(), None);
    checked.says(0, "disk vda is read from disk");
    assert_eq!(checked.json()["disks"], serde_json::json!([{"label": "vda", "source": "disk"}]));

    assert!(host.import(line).says(0, "").stdout.contains("add --stop-source"));
    let domain = host.domain().unwrap();
    assert!(domain.import_source.starts_with("libvirt:") && host.changes().is_empty());
    assert_eq!((&*domain.external_id, &*domain.contract.unwrap().plan), ("47", "plans/small"));
    assert_eq!(domain.spec.unwrap().labels["tenant"], "acme");
    host.import(&line.replace("=47", "=48")).says(0, "billing id 48 is not applied");
    host.import(&format!("{line} --source-stopped")).says(4, "is running");
    host.import(&format!("{line} --address=192.0.2.8")).says(4, "interfaces changed");
    for tenant in [" --tenant=globex", ""] {
        host.import(&line.replace(" --tenant=acme", tenant)).says(4, "began with --tenant acme");
    }

    let report = host.import(&format!("{line} --stop-source --start -ojson")).says(0, "").json();
    assert_eq!(host.changes(), "virsh shutdown --domain web1\n");
    host.assert_imported();
    assert_eq!(host.domain().unwrap().state(), DomainState::Running);
    assert_eq!(
        [0, 1].map(|pass| report["passes"][pass]["changed_bytes"].as_u64()),
        [Some(0), Some(4096)]
    );
    assert_eq!(
        ["read_bytes", "skipped_bytes"].map(|key| report["passes"][1][key].as_u64()),
        [Some(1 << 20), Some(0)]
    );
    assert!(report["downtime_seconds"].is_f64(), "{report}");

    assert!(host.import(line).says(0, "").stdout.contains("already imported"));
    host.write("web1.running", "");
    host.import(line).says(4, "same addresses");
}

#[test]
fn a_source_that_is_not_stopped_keeps_the_domain_from_starting() {
    for (fault, words) in
        [("hangs", "has not shut down within"), ("restarts", "did not stay stopped")]
    {
        let host = Host::with_libvirt_guest();
        host.write(fault, "");
        host.import("web1.cfg --stop-source --grace=1s --start")
            .says(4, words)
            .says(4, "was asked to shut down");
        assert_ne!(host.domain().unwrap().import_source, "");
        fs::remove_file(host.path(fault)).unwrap();
        host.import("web1.cfg --stop-source").says(0, "");
        host.assert_imported();
    }
}

#[test]
fn a_file_must_match_the_guest_on_the_host() {
    let host = Host::with_libvirt_guest();
    let saved = fs::read_to_string(host.path("web1.cfg")).unwrap();
    host.write("saved.xml", &saved.replace("00:07", "00:08"));
    host.import("saved.xml --stop-source").says(4, "other disks or MAC addresses");
    fs::remove_file(host.path("web1.cfg")).unwrap();
    host.import("saved.xml --stop-source").says(2, "--source-stopped");
    assert_eq!((host.domain(), host.changes()), (None, String::new()));
    host.import("saved.xml --source-stopped").says(0, "");
    host.assert_imported();
}

#[test]
fn a_full_pool_leaves_nothing_behind() {
    let host = Host::with_libvirt_guest();
    host.member.node().is_full = true;
    host.import("web1.cfg --stop-source").says(5, "the pool is full");
    assert_eq!((host.domain(), host.changes()), (None, String::new()));
}

#[test]
fn a_host_is_imported_despite_failures() {
    let host = Host::with_libvirt_guest();
    host.add_libvirt_guest("gpu", "<hostdev/>");
    host.add_libvirt_guest("unlisted", "");
    host.write("list.csv", "\u{feff}Guest;Billing ID\r\ngpu;1\r\nweb1;2\r\ngone;3\r\n");
    let ended = host.import("--all --from=libvirt --guest-list=list.csv --stop-source -ojson");
    ended.says(7, "1 of 3 guests failed").says(7, "not found on this host: gone");
    assert_eq!(
        [0, 1, 2].map(|guest| ended.json()[guest]["state"].clone()),
        ["failed", "skipped", "imported"]
    );
    assert_eq!(host.changes(), "virsh shutdown --domain web1\n");
    assert_eq!(host.domain().unwrap().external_id, "2");
    host.import("--all --name=a").says(2, "--name applies to one guest");
}

#[test]
fn proxmox_and_xen_guests_are_stopped_by_their_own_tools() {
    let host = Host::new();
    host.write(
        "100.cfg",
        "name: web1\nvirtio0: ceph:vm-100-disk-0\nnet0: virtio=BC:24:11:00:00:01\n",
    );
    host.write("100.running", "");
    host.import("100 --from=proxmox --stop-source").says(0, "ens18 keeps its name");
    assert_eq!(host.changes(), "qm shutdown 100 --keepActive 1 --timeout 300\n");
    host.assert_imported();

    let host = Host::new();
    host.write("web1.cfg", "name = 'web1'\ndisk = ['disk,,xvda']");
    host.write("web1.running", "");
    host.write("stale", "data");
    host.write("old.cfg", "name = 'web1'\ndisk = ['stale,,xvda']");
    host.import("old.cfg --stop-source").says(4, "runs with other disks");
    host.import("web1.cfg --stop-source").says(0, "");
    assert_eq!(host.changes(), "xl shutdown -F 7\n");
    host.assert_imported();
}

/// A file of `swtpm` whose state ends with this word.
fn tpm_state(word: &[u8; 3]) -> Vec<u8> {
    [&b"\x02\x01\0\x0a\0\0\0\0\0\x19\0\x01\0\0\0\x09\0\x03\xab\x36\x47\x23"[..], word].concat()
}

/// A running Proxmox guest with virtio-scsi and a TPM.
fn host_with_tpm(machine_version: u32) -> Host {
    let host = Host::with_machine_version(machine_version);
    let text = "name: web1\nbios: ovmf\nscsihw: virtio-scsi-pci\nscsi0: ceph:vm-100-disk-0\n\
                smbios1: uuid=4b1d0c5e-7a52-4f0b-9c3e-2d6f8a1b7c90\n";
    let tpm = format!("tpmstate0: {},size=4M,version=v2.0", host.path("tpm").display());
    host.write("100.cfg", &format!("{text}{tpm}"));
    host.write("100.running", "");
    fs::write(host.path("tpm"), tpm_state(b"old")).unwrap();
    fs::write(host.path("last"), tpm_state(b"new")).unwrap();
    host
}

#[test]
fn a_guest_keeps_its_bus_its_uuid_and_the_last_state_of_its_tpm() {
    for (at_shutdown, word, warning) in [("mv last tpm", b"new", ""), ("rm tpm", b"old", "is gone")]
    {
        let host = host_with_tpm(7);
        host.write("on-shutdown", at_shutdown);
        host.import("100 --from=proxmox").says(0, "the TPM's state is imported");
        host.import("100 --from=proxmox --disk-bus=virtio").says(4, "--disk-bus differs");
        host.import("100 --from=proxmox --stop-source").says(0, warning);
        host.assert_imported();
        let spec = host.domain().unwrap().spec.unwrap();
        assert_eq!((spec.disks[0].bus(), &*spec.disks[0].serial), (DiskBus::Scsi, "drive-scsi0"));
        assert_eq!(spec.smbios_uuid, "4b1d0c5e-7a52-4f0b-9c3e-2d6f8a1b7c90");
        let volume = host.member.node().disks[1].clone();
        let slot = Slot::parse(&volume[SLOTS[0] as usize..], TPM_ID.parse().unwrap());
        assert!(slot.unwrap().state.ends_with(word));
    }
}

#[test]
fn an_older_cluster_or_a_damaged_tpm_loses_only_what_cannot_move() {
    let host = host_with_tpm(4);
    host.import("100 --from=proxmox --disk-bus=scsi").says(2, "needs machine version 7");
    host.import("100 --from=proxmox").says(0, "TPM is not imported (it needs machine version 5)");
    let spec = host.domain().unwrap().spec.unwrap();
    assert!(!spec.tpm && spec.smbios_uuid.is_empty() && spec.disks[0].bus == 0, "{spec:?}");

    let host = host_with_tpm(7);
    host.write("tpm", "data");
    host.import("100 --from=proxmox --dry-run").says(0, "is not a complete state of swtpm");
    host.import("100 --from=proxmox --tpm-state=tpm").says(2, "--tpm-state: tpm is not");
    host.import("100 --from=proxmox --tpm-state=none").says(2, "--tpm-state: none is not");
    host.import("100 --from=proxmox --disk-bus=ide").says(2, "virtio, scsi or sata");
    fs::create_dir(host.path("tpm2")).unwrap();
    fs::rename(host.path("last"), host.path("tpm2/tpm2-00.permall")).unwrap();
    host.import("100 --from=proxmox --tpm-state=.").says(0, "the TPM's state is imported");
}

#[test]
fn a_hibernated_guest_is_not_stopped() {
    let host = Host::with_libvirt_guest();
    fs::remove_file(host.path("web1.running")).unwrap();
    host.write("saved", "");
    host.import("web1.cfg").says(0, "hibernated");
    assert_ne!(host.domain().unwrap().import_source, "");
}

/// A process that ends with the test.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn shared_storage_must_stay_unchanged_for_two_passes() {
    let host = Host::with_libvirt_guest();
    let socket = host.path("socket");
    let mut command = Command::new("qemu-nbd");
    command.args(["--read-only", "--persistent", "--shared=0", "--format=raw", "--socket"]);
    let _server = Server(command.arg(&socket).arg(host.path("disk")).spawn().unwrap());
    let deadline = Instant::now() + Duration::from_secs(60);
    while !socket.exists() {
        assert!(Instant::now() < deadline, "qemu-nbd has not started");
        std::thread::sleep(Duration::from_millis(10));
    }
    let source = format!("<source protocol='nbd'><host socket='{}'/></source>", socket.display());
    let text = fs::read_to_string(host.path("web1.cfg")).unwrap();
    host.write("web1.cfg", &text.replace("<source file='disk'/>", &source));
    fs::remove_file(host.path("web1.running")).unwrap();

    host.write("elsewhere", "");
    host.import("web1.cfg").says(4, "changed between two final passes");
    assert_ne!(host.domain().unwrap().import_source, "");
    fs::remove_file(host.path("elsewhere")).unwrap();
    let report = host.import("web1.cfg -ojson").says(0, "").json();
    assert_eq!(report["passes"][1]["changed_bytes"].as_u64(), Some(0));
    host.assert_imported();
}

#[test]
fn only_the_same_appliance_resumes_an_import() {
    let descriptor = "<Envelope><File id='f' href='disk'/><VirtualSystem id='web1'><VirtualHardwareSection>\
        <Item><ResourceType>4</ResourceType><VirtualQuantity>64</VirtualQuantity></Item>\
        <Item><ResourceType>17</ResourceType><HostResource>/file/f</HostResource></Item>\
        </VirtualHardwareSection></VirtualSystem></Envelope>";
    let host = Host::new();
    host.write("a.ovf", descriptor);
    host.write("b.ovf", descriptor);
    host.import("a.ovf").says(0, "");
    // Restore the state before the import's last step.
    let created = host.member.asked().domains.pop().unwrap().domain.unwrap();
    let mut domain = host.domain().unwrap();
    domain.import_source = created.import_source;
    assert!(domain.import_source.ends_with("/a.ovf"), "{domain:?}");
    host.member.node().domains.as_mut().unwrap().insert(domain.name.clone(), domain);

    host.import("b.ovf").says(4, "is being imported from");
    host.write("a.ovf", &format!("{descriptor}<!-- another -->"));
    host.import("a.ovf").says(4, "is being imported from");
    host.write("a.ovf", descriptor);
    host.import("./a.ovf").says(0, "");
    host.assert_imported();
}

#[test]
fn a_cloud_init_cd_in_a_pool_is_imported() {
    let host = Host::new();
    let cd = |name| {
        format!(
            "<disk device='cdrom'><source pool='p' volume='{name}'/><target dev='{name}'/></disk>"
        )
    };
    host.add_libvirt_guest("web1", &["seed", "installer", "lost"].map(cd).concat());
    host.write("seed", &format!("{:32808}{:32}", "", "cidata"));
    host.write("installer", &format!("{:32808}{:32}", "", "Debian"));
    let ended = host.import("web1.cfg --dry-run -ojson");
    ended.says(0, "the medium installer is not imported").says(0, "pass --disk lost=FILE");
    let disks = &ended.json()["disks"];
    assert_eq!((&disks[1]["label"], disks.get(2)), (&"seed".into(), None));
}
