//! Fuzzes the configurations and appliances of other platforms. Each yields a plan, or an error.

use std::fs;

use super::*;

#[test]
fn fuzz_imported_configurations() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("100.conf");
    let files = [("storage.cfg", proxmox::tests::STORAGES), ("a b.vmdk", "1"), ("data.img", "2")];
    for (name, content) in files {
        fs::write(folder.path().join(name), content).unwrap();
    }
    let is_read = |input: &[u8]| {
        fs::write(&path, input).unwrap();
        let Ok(mut guest) = read(&path) else { return false };
        // Planning must not open the files that an input happens to name.
        (guest.variables, guest.tpm, guest.media) = (None, None, Vec::new());
        let image = |label: &String| (label.clone(), Content::Image("images/a".to_owned()));
        let contents: Vec<_> = guest.disks.iter().map(|disk| image(&disk.label)).collect();
        let machine = drover_types::MachineVersion::LATEST;
        let _ = plan(&guest, Options { contents: &contents, machine, ..Options::default() });
        true
    };
    let texts = [
        libvirt::tests::PANEL,
        libvirt::tests::Q35,
        proxmox::tests::WEB,
        xl::tests::XEN_TOOLS,
        ovf::tests::VMWARE,
        ovf::tests::VIRTUAL_BOX,
    ];
    let mut seeds = Vec::from(texts.map(|text| text.as_bytes().to_vec()));
    seeds.push(fs::read(ovf::tests::ova(ovf::tests::VMWARE, "second")).unwrap());
    assert!(seeds.iter().all(|seed| is_read(seed)));
    let mut members = xva::tests::members();
    members.retain(|(name, _)| !name.starts_with("Ref:7"));
    seeds.push(xva::tests::archive(&members));
    drover_fuzz::run("imported_configurations", seeds, |input| {
        is_read(input);
    });
}
