//! `domain create` with disks, networks and cloud-init: the stored spec, and client-side validation.

use serde_json::{Value, json};

use super::{common::run, fake_nodes::Cluster, self_service::KEY};

const LINE: [&str; 4] = ["domain", "create", "web1", "--memory=128MiB"];

/// Creates `web1` with these flags, deletes it again, and returns its spec and the command's stderr.
fn created(cluster: &Cluster, flags: &str) -> (Value, String) {
    let ended = cluster.line(&format!("{} {flags}", LINE.join(" ")));
    ended.says(0, "");
    let spec = cluster.json("domain show web1")["spec"].take();
    cluster.ok("domain delete web1 --force --yes");
    (spec, ended.stderr)
}

/// Writes a key and user data, and returns the flags that name them.
fn seed_flags(folder: &tempfile::TempDir, user_data: &str) -> String {
    let folder = folder.path().display();
    std::fs::write(format!("{folder}/key.pub"), format!("{KEY}\n")).unwrap();
    std::fs::write(format!("{folder}/user"), user_data).unwrap();
    format!("--ssh-key {folder}/key.pub --user-data {folder}/user")
}

/// Combines all flags, and checks that their order is preserved.
#[test]
fn a_vps_with_disks_networks_and_a_seed() {
    let (cluster, folder) = (Cluster::start(), tempfile::tempdir().unwrap());
    cluster.ok("network create lan --subnet 10.0.0.0/24 --first 10.0.0.5");
    let said = cluster.ok(&format!(
        "{} --node=a --disk=image=debian,size=2GiB,pool=ssd --network=lan \
         --disk size=1GiB,read-only,iops=500,bps=1MiB --net=bridge=br1 {} --host-name=www",
        LINE.join(" "),
        seed_flags(&folder, "#cloud-config\n")
    ));
    assert_eq!(said, "web1 is running on a\n");
    let spec = &cluster.json("domain show web1")["spec"];
    let [root, data] = [&spec["disks"][0], &spec["disks"][1]];
    assert_eq!(
        json!([root["volume"], root["image"], root["size_bytes"], root["pool"], root["read_only"]]),
        json!(["volumes/web1-0", "images/debian", 2_u64 << 30, "ssd", false])
    );
    let limits = &data["limits"];
    assert_eq!(
        json!([data["read_only"], limits["requests_per_second"], limits["bytes_per_second"]]),
        json!([true, 500, 1 << 20])
    );
    let interfaces = &spec["interfaces"];
    assert_eq!(
        json!([interfaces[0]["network"], interfaces[1]["bridge"]]),
        json!(["networks/lan", "br1"])
    );
    let seed =
        json!({"host_name": "www", "ssh_authorized_keys": [KEY], "user_data": "#cloud-config\n"});
    assert_eq!(spec["cloud_init"], seed);
    assert_eq!(json!([spec["boot"]["kernel"], spec["boot"]["command_line"]]), json!(["", ""]));

    let page = cluster.ok("domain show web1");
    for text in [
        "disk          web1-0: 2 GiB in ssd, from debian\n",
        " in lan on the node's bridge: 10.0.0.5/24\n",
    ] {
        assert!(page.contains(text), "no \"{text}\": {page}");
    }
}

#[test]
fn ignored_user_data_is_reported_at_once_and_as_an_event() {
    let (cluster, folder) = (Cluster::start(), tempfile::tempdir().unwrap());
    let flags = format!("--disk=image=debian {}", seed_flags(&folder, "echo hello\n"));
    let (_, stderr) = created(&cluster, &flags);
    assert!(stderr.contains("warning: --user-data: cloud-init ignores"), "{stderr}");
    assert!(cluster.ok("events -o json").contains("USER_DATA_IGNORED"));
}

/// A cloud-init seed is sent only on request, and direct kernel boot is unaffected.
#[test]
fn cloud_init_is_opt_in_and_kernel_boot_is_unaffected() {
    let cluster = Cluster::start();
    let spec = |flags: &str| created(&cluster, flags).0;
    assert_eq!(spec("--disk=image=debian")["cloud_init"], Value::Null);
    assert_eq!(spec("--disk=image=debian --cloud-init")["cloud_init"]["user_data"], "");
    let named = &spec("--disk=image=debian --host-name=www")["cloud_init"];
    assert_eq!(json!([named["host_name"], named["ssh_authorized_keys"]]), json!(["www", []]));
    let direct = spec("--kernel=/k --initramfs=/i --net=address=10.0.0.5");
    let boot = &direct["boot"];
    assert_eq!(
        json!([boot["kernel"], boot["initramfs"], boot["command_line"], direct["disks"]]),
        json!(["/k", "/i", "console=ttyS0", []])
    );
    assert_eq!(direct["interfaces"][0]["addresses"], json!(["10.0.0.5"]));
    assert_eq!(spec("--disk=image=debian --firmware=bios")["boot"]["firmware"], "bios");
    assert_eq!(spec("--disk=image=debian --command-line=quiet")["boot"]["command_line"], "quiet");
    assert_eq!(spec("--kernel=/k --disk=size=1GiB")["disks"][0]["image"], "");
}

#[test]
fn two_cds_without_a_disk() {
    let cluster = Cluster::start();
    let flags = "--cdrom=debian --cdrom=debian --firmware=bios --boot-order=cd --guest=freebsd";
    let (spec, _) = created(&cluster, flags);
    let media =
        [0, 1].map(|index| json!([spec["disks"][index]["image"], spec["disks"][index]["cdrom"]]));
    assert_eq!(json!(media), json!([["images/debian", true], ["images/debian", true]]));
    assert_eq!(
        json!([spec["guest_system"], spec["boot"]["order"]]),
        json!(["freebsd", "cd_first"])
    );
    cluster
        .run(&[&LINE[..], &["--cdrom=a"; 3]].concat())
        .says(2, "--cdrom: 3; accepted: at most 2");
}

#[test]
fn devices_are_chosen_shown_and_changed() {
    let cluster = Cluster::with_machine_version(7);
    let uuid = "324e6eaf-d1d1-4bf6-bf41-b9bb6c91fb87";
    cluster.ok(&format!(
        "{} --node=a --disk=image=debian,serial=WD-1 --disk=size=1GiB,bus=scsi --disk-bus=sata \
         --net=pci-bus=1 --net=model=virtio --interface-model=e1000 --guest=other --smbios-uuid={uuid}",
        LINE.join(" ")
    ));
    let kinds = || {
        let spec = cluster.json("domain show web1")["spec"].take();
        let of = |list: &str, key: &str| {
            Value::from_iter(spec[list].as_array().unwrap().iter().map(|it| it[key].clone()))
        };
        json!([of("disks", "bus"), of("interfaces", "model")])
    };
    let created = json!([["sata", "scsi"], ["e1000", null]]);
    assert_eq!(kinds(), created);
    let said = cluster.ok("domain set web1 --disk-bus=0=virtio --interface-model=e1000");
    assert_eq!(said, "web1 is updated; its devices change at the next start\n");
    assert_eq!(kinds(), created);
    let page = cluster.ok("domain show web1");
    for text in [
        "sata (virtio from the next start), serial WD-1",
        "e1000, PCI bus 1, slot 0",
        "virtio (e1000 from the next start)",
        "guest system  other",
        uuid,
    ] {
        assert!(page.contains(text), "{text}: {page}");
    }
    cluster.ok("domain restart web1 --force");
    assert_eq!(kinds(), json!([[null, "scsi"], ["e1000", "e1000"]]));
    cluster.ok("domain set-system web1 --disk-bus=sata --interface-model=virtio");
    cluster.ok("domain stop web1");
    cluster.ok("volume create data --size=1GiB --node=a");
    cluster.ok("volume attach data web1 --bus=scsi");
    assert_eq!(kinds(), json!([["sata", "sata", "scsi"], [null, null]]));
    cluster.line("domain set web1 --disk-bus=3=sata").says(2, "accepted: a number below 3");
    cluster.line("domain set web1 --disk-bus=ide").says(2, "accepted: virtio, scsi or sata");

    cluster.ok("image set debian --disk-bus=sata --interface-model=e1000");
    assert!(cluster.ok("image show debian").contains("network card  e1000"));
    cluster.ok("domain delete web1 --force --yes");
    cluster
        .ok(&format!("{} --disk=image=debian --disk=size=1GiB,bus=virtio --net", LINE.join(" ")));
    assert_eq!(kinds(), json!([["sata", null], ["e1000"]]));
    let twice =
        "domain create web2 --memory=128MiB --disk=image=debian --net=pci-bus=1 --net=pci-bus=1";
    assert!(cluster.line(twice).stderr.contains("no other interface on this PCI bus"));
}

/// A blank first disk boots nothing: the domain is left stopped, and the next steps are named.
#[test]
fn a_blank_first_disk_is_filled_later() {
    let cluster = Cluster::start();
    let ended = cluster.run(&[&LINE[..], &["--disk=size=1GB"]].concat());
    for next in [
        "The first disk is blank",
        "vpsctl domain reinstall web1 --image IMAGE",
        "vpsctl backup restore DIR BACKUP web1",
        "vpsctl domain rescue web1 --image IMAGE",
    ] {
        ended.says(0, next);
    }
    let domain = cluster.json("domain show web1");
    assert_eq!(
        json!([domain["state"], domain["spec"]["disks"][0]["size_bytes"]]),
        json!(["stopped", 1 << 30])
    );
}

/// Only a warning: the guest may allow other ways to log in.
#[test]
fn keys_installed_for_no_user_cause_a_warning() {
    let (cluster, folder) = (Cluster::start(), tempfile::tempdir().unwrap());
    let own_key = format!("#cloud-config\nusers:\n- name: a\n  ssh_authorized_keys: [{KEY}]\n");
    for (text, warning) in [
        ("#cloud-config\nallow_public_ssh_keys: false\n", "keys will not be installed"),
        // The guest gives the keys to one of these users.
        (own_key.as_str(), ""),
        ("## template: jinja\n#cloud-config\nusers: [a]\n", ""),
        ("#cloud-config\nusers: [a]\n", ""),
    ] {
        let (_, stderr) =
            created(&cluster, &format!("--disk=image=debian {}", seed_flags(&folder, text)));
        assert_eq!(stderr.contains("warning: --user-data"), !warning.is_empty(), "{stderr}");
        assert!(stderr.contains(warning), "{stderr}");
    }
}

/// Each case prints one error and exits with status 2, without an API call.
#[test]
fn invalid_arguments_make_no_api_call() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    std::fs::write(path("id"), "-----BEGIN OPENSSH PRIVATE KEY-----\nc2VjcmV0\n").unwrap();
    std::fs::write(path("large"), vec![b'a'; (64 << 10) + 1]).unwrap();
    let (private, large, none) = (path("id"), path("large"), path("none"));
    let boots = "--disk=image=a";
    for (flags, expected) in [
        (&[][..], "<--disk <SETTINGS>|--cdrom <IMAGE>|--kernel <PATH>>"),
        (&["--disk=image=a,size=10X"], "size: accepted: a number with KiB, MiB"),
        (&[boots; 20], "error: --disk: 20; accepted: at most 19"),
        (&[boots, "--net", "--net", "--net", "--net", "--net"], "accepted: at most 4"),
        (&["--disk=image=a,cache=none"], "unknown setting \"cache=none\"; accepted: image=, size="),
        (&[boots, "--initramfs=/i"], "--kernel <PATH>"),
        (&["--firmware=bios", "--kernel=/k"], "--firmware <KIND>"),
        (
            &[boots, "--network=nodes/a"],
            "has the wrong resource type (nodes): lan or networks/lan is expected",
        ),
        (&[boots, "--net=network="], "network: is empty"),
        (&[boots, "--host-name="], "--host-name <NAME>"),
        (&[boots, "--ssh-key", &private], "contains a private key; expected the public key"),
        (&[boots, "--ssh-key", &none], "error: --ssh-key: \""),
        (&[boots, "--user-data", &large], "is too large; accepted: at most 64 KiB"),
    ] {
        let ended = run("127.0.0.1:1", &[&LINE[..], flags].concat());
        ended.says(2, expected);
        assert!(!ended.stderr.contains("c2VjcmV0"), "{ended:#?}");
    }
}
