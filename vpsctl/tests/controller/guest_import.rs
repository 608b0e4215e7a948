//! The controller accepts the domains that `vpsctl domain import` plans.

use std::fs;

use super::fake_nodes::Cluster;

#[test]
fn a_guest_keeps_its_devices_on_nodes_without_a_tpm() {
    let (cluster, folder) = (Cluster::with_machine_version(7), tempfile::tempdir().unwrap());
    let [disk, tpm, file] = ["disk", "tpm", "web1.conf"].map(|name| folder.path().join(name));
    fs::write(&disk, vec![0; 1 << 20]).unwrap();
    fs::write(&tpm, b"\x02\x01\0\x0a\0\0\0\0\0\x16\0\x01\0\0\0\x06\0\x03\xab\x36\x47\x23").unwrap();
    let (disk, tpm) = (disk.display(), tpm.display());
    let text = format!(
        "name: web1\nmemory: 128\nbios: ovmf\nmachine: q35\nscsihw: virtio-scsi-single\n\
         scsi0: {disk}\nsata0: {disk}\ntpmstate0: {tpm},version=v2.0\n\
         net0: virtio=BC:24:11:00:00:01\nnet1: e1000=BC:24:11:00:00:02\n\
         smbios1: uuid=4b1d0c5e-7a52-4f0b-9c3e-2d6f8a1b7c90\n"
    );
    fs::write(&file, text).unwrap();
    let ended = cluster.run(&["domain", "import", file.to_str().unwrap(), "--dry-run", "-ojson"]);
    let spec = &ended.says(0, "warning: the TPM is not imported").says(0, "swtpm").json()["spec"];
    let (disks, card) = (&spec["disks"], &spec["interfaces"][1]);
    assert_eq!([&disks[0]["bus"], &disks[1]["bus"]], ["scsi", "sata"]);
    assert_eq!([&card["pci_bus"], &card["slot"]], [6, 19]);
    assert_eq!(card["model"], "e1000");
}
