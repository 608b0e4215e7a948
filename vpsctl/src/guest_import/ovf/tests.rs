//! Tests with descriptors in the styles of VMware and VirtualBox.

use sha2::{Digest, Sha256};
use tempfile::NamedTempFile;

use super::*;
use crate::disk_copy::{Location, Source};
use crate::guest_import::description::Place;
use crate::guest_import::{Content, Options, plan};

pub(in crate::guest_import) const VMWARE: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<Envelope xmlns="urn:ovf" xmlns:ovf="urn:ovf" xmlns:rasd="urn:rasd" xmlns:vmw="urn:vmw">
  <References><File ovf:id="f1" ovf:href="a%20b.vmdk"/><File ovf:id="f2" ovf:href="data.img"/></References>
  <DiskSection><Disk ovf:diskId="d1" ovf:fileRef="f1"/><Disk ovf:diskId="d2" ovf:fileRef="f2"/></DiskSection>
  <DeploymentOptionSection><Configuration ovf:id="large"/><Configuration ovf:id="small" ovf:default="true"/></DeploymentOptionSection>
  <VirtualSystem ovf:id="vm">
    <Name>Mail Gateway</Name>
    <OperatingSystemSection ovf:id="96" vmw:osType="debian12_64Guest"/>
    <VirtualHardwareSection>
      <Item ovf:configuration="small"><rasd:ResourceType>3</rasd:ResourceType><rasd:VirtualQuantity>2</rasd:VirtualQuantity></Item>
      <Item ovf:configuration="large"><rasd:ResourceType>3</rasd:ResourceType><rasd:VirtualQuantity>8</rasd:VirtualQuantity></Item>
      <Item><rasd:AllocationUnits>byte * 2^30</rasd:AllocationUnits><rasd:ResourceType>4</rasd:ResourceType><rasd:VirtualQuantity>1</rasd:VirtualQuantity></Item>
      <Item><rasd:AddressOnParent>1</rasd:AddressOnParent><rasd:HostResource>/disk/d2</rasd:HostResource><rasd:ResourceType>17</rasd:ResourceType></Item>
      <Item><rasd:AddressOnParent>0</rasd:AddressOnParent><rasd:HostResource>ovf:/disk/d1</rasd:HostResource><rasd:ResourceType>17</rasd:ResourceType></Item>
      <Item><rasd:Address>00:50:56:00:00:01</rasd:Address><rasd:ResourceType>10</rasd:ResourceType></Item>
      <Item><rasd:ElementName>Sound card</rasd:ElementName><rasd:ResourceType>35</rasd:ResourceType></Item>
      <vmw:Config vmw:key="firmware" vmw:value="efi"/>
    </VirtualHardwareSection>
  </VirtualSystem>
</Envelope>"#;

pub(in crate::guest_import) const VIRTUAL_BOX: &str = r#"<Envelope xmlns:vbox="urn:vbox"><VirtualSystem id="desk">
  <OperatingSystemSection><vbox:OSType>Windows10_64</vbox:OSType></OperatingSystemSection>
  <VirtualHardwareSection>
    <Item><AllocationUnits>MegaBytes</AllocationUnits><ResourceType>4</ResourceType><VirtualQuantity>768</VirtualQuantity></Item>
    <EthernetPortItem><ResourceType>10</ResourceType></EthernetPortItem>
  </VirtualHardwareSection>
  <vbox:Machine><Hardware><Network>
    <Adapter slot="0" MACAddress="080027000001"/><Adapter slot="1" enabled="true" MACAddress="080027000002"/>
  </Network></Hardware></vbox:Machine>
</VirtualSystem></Envelope>"#;

fn read_archive(path: &Path) -> Result<Description, String> {
    crate::guest_import::read(path)
}

pub(in crate::guest_import) fn ova(descriptor: &str, data: &str) -> NamedTempFile {
    let manifest = format!("SHA256(data.img)= {}\r\n", hex::encode(Sha256::digest("second")));
    let file = NamedTempFile::new().unwrap();
    let mut archive = tar::Builder::new(file.as_file());
    for (name, content) in
        [("a.ovf", descriptor), ("a.mf", &manifest), ("a b.vmdk", "first"), ("data.img", data)]
    {
        let mut header = tar::Header::new_ustar();
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, name, content.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap();
    file
}

#[test]
fn an_appliance_is_read_in_place() {
    let file = ova(VMWARE, "second");
    let guest = crate::guest_import::read(file.path()).unwrap();
    assert_eq!(guest.domain_id().unwrap().as_str(), "mail-gateway");
    assert_eq!(
        (guest.vcpus, guest.memory_mib, guest.is_uefi, guest.is_windows),
        (2, 1024, true, false)
    );
    assert_eq!(guest.macs(), ["00:50:56:00:00:01"]);
    assert_eq!(guest.notes, ["ignored settings: Sound card"]);
    let Place::Known(second @ Location::Member { .. }) = guest.disks[1].storage.place.clone()
    else {
        panic!("{guest:?}")
    };
    let mut content = [0; 6];
    Source::new(second, Some(drover_types::FileFormat::Raw))
        .open()
        .unwrap()
        .read_at(0, &mut content)
        .unwrap();
    assert_eq!(&content, b"second");
}

#[test]
fn virtual_box_keeps_mac_addresses_in_its_own_section() {
    let guest = read_archive(ova(VIRTUAL_BOX, "second").path()).unwrap();
    assert_eq!((guest.memory_mib, guest.is_windows), (768, true));
    assert_eq!(guest.macs(), ["08:00:27:00:00:02"]);
}

#[test]
fn a_damaged_archive_is_refused() {
    assert!(
        read_archive(ova(VMWARE, "Second").path()).unwrap_err().contains("data.img does not match")
    );
    let cut = ova(VMWARE, &"x".repeat(9000));
    cut.as_file().set_len(10_000).unwrap();
    assert!(read_archive(cut.path()).unwrap_err().contains("truncated"));
}

#[test]
fn references_stay_within_the_package() {
    let folder = tempfile::tempdir().unwrap();
    let (package, outside) = (folder.path().join("package"), folder.path().join("outside"));
    std::fs::create_dir(&package).unwrap();
    std::fs::write(&outside, "other").unwrap();
    std::fs::write(package.join("a b.vmdk"), "first").unwrap();
    std::os::unix::fs::symlink(&outside, package.join("link")).unwrap();
    let absolute = outside.to_str().unwrap();
    for href in
        ["../outside", "..%2foutside", absolute, &format!("file://{absolute}"), "link", "none"]
    {
        let descriptor = VMWARE.replace("data.img", href);
        std::fs::write(package.join("a.ovf"), &descriptor).unwrap();
        for path in [&package.join("a.ovf"), ova(&descriptor, "second").path()] {
            let wrong = crate::guest_import::read(path).unwrap_err();
            assert!(wrong.contains(href) && wrong.contains("package"), "{wrong}");
        }
    }
}

/// Imports a descriptor with these parts, after `script` has made its files. Returns the first word
/// and the size of each disk.
fn disks_of(script: &str, disks: &str, hardware: &str) -> (Description, Vec<String>) {
    let folder = tempfile::tempdir().unwrap();
    let files: String =
        ["a", "b"].map(|name| format!("<File id='{name}' href='{name}'/>")).concat();
    let text = format!(
        "<Envelope>{files}{disks}<VirtualSystem id='a'><VirtualHardwareSection>\
         <Item><ResourceType>4</ResourceType><VirtualQuantity>64</VirtualQuantity></Item>{hardware}\
         </VirtualHardwareSection></VirtualSystem></Envelope>"
    );
    std::fs::write(folder.path().join("x.ovf"), text).unwrap();
    let script =
        format!("echo one >a; echo two >b; truncate -s 1024 a b; {script}; [ -e x ] || cp x.ovf x");
    assert!(
        std::process::Command::new("sh")
            .args(["-ec", &script])
            .current_dir(&folder)
            .status()
            .unwrap()
            .success()
    );
    let mut guest = crate::guest_import::read(&folder.path().join("x")).unwrap();
    crate::guest_import::seed::find(&mut guest);
    let disks = plan(&guest, Options::default()).unwrap().disks.into_iter().map(|(_, content)| {
        let Content::Disk(source) = content else { panic!("{content:?}") };
        let (mut disk, mut word) = (source.open().unwrap(), [0; 3]);
        disk.read_at(0, &mut word).unwrap();
        format!("{} {}", String::from_utf8_lossy(&word).trim_matches('\0'), disk.size())
    });
    let disks = disks.collect();
    (guest, disks)
}

fn item(kind: u32, id: &str, fields: &[(&str, &str)]) -> String {
    let fields: String =
        fields.iter().map(|(name, value)| format!("<{name}>{value}</{name}>")).collect();
    format!("<Item><ResourceType>{kind}</ResourceType><InstanceID>{id}</InstanceID>{fields}</Item>")
}

#[test]
fn the_boot_order_comes_before_the_order_of_the_controllers() {
    let hardware = [
        item(6, "1", &[("Address", "1")]),
        item(6, "2", &[("Address", "0")]),
        item(17, "3", &[("Parent", "1"), ("HostResource", "ovf:/file/a")]),
        item(17, "4", &[("Parent", "2"), ("HostResource", "ovf:/file/b")]),
    ]
    .concat();
    assert_eq!(disks_of(":", "", &hardware).1, ["two 1024", "one 1024"]);
    let order = "<BootOrderSection type='cdrom'/><BootOrderSection instanceId='3' type='disk'/>";
    assert_eq!(disks_of(":", order, &hardware).1, ["one 1024", "two 1024"]);
}

#[test]
fn disks_may_be_compressed_flat_or_blank() {
    let disks = "<Disk diskId='a' fileRef='a'/><Disk diskId='b' fileRef='b'/><Disk diskId='unused'/>\
                 <Disk diskId='c' capacity='${size}' capacityAllocationUnits='byte * 2^20'/><Property key='size' value='3'/>";
    let hardware = ["a", "b", "c"]
        .map(|id| item(17, id, &[("HostResource", &format!("ovf:/disk/{id}"))]))
        .concat();
    let files =
        "gzip a; mv a.gz a; mv b flat; printf '# Disk DescriptorFile\\nRW 1 VMFS \"flat\"\\n' >b";
    for packing in [":", "tar cf x x.ovf a b flat", "tar czf x x.ovf a b flat"] {
        let (guest, found) = disks_of(&format!("{files}; {packing}"), disks, &hardware);
        assert_eq!(found, ["one 1024", "two 512", " 3145728"]);
        assert!(guest.notes.join("\n").contains("disk unused is not imported"), "{guest:?}");
    }
}

#[test]
fn xen_center_has_its_own_disks_and_firmware() {
    let disks = "<Disk diskId='a' fileRef='a'/><Disk diskId='b' fileRef='b' isBootable='true'/>";
    let hardware = [
        item(19, "a", &[("Connection", "a,device=0")]),
        item(19, "b", &[("Connection", "b,device=1"), ("HostResource", "ovf:/disk/b")]),
        item(15, "cd", &[("HostResource", "ovf:/file/cd")]),
        "<File id='cd' href='cd'/><VirtualSystemOtherConfigurationData Name='HVM_boot_params'>\
         <Value>firmware=uefi;order=c</Value></VirtualSystemOtherConfigurationData>"
            .to_owned(),
    ];
    let (guest, found) = disks_of(
        "printf '%32808s%-32s' '' CONTEXT | sed s/^.../iso/ >cd",
        disks,
        &hardware.concat(),
    );
    assert_eq!(found, ["two 1024", "one 1024", "iso 32840"]);
    assert!(guest.is_uefi && guest.is_from_xen);
}

#[test]
fn a_disk_with_a_file_keeps_its_stated_capacity() {
    let stated = r#"ovf:diskId="d2" ovf:capacity="3" ovf:capacityAllocationUnits="byte * 2^20""#;
    let file = ova(&VMWARE.replace(r#"ovf:diskId="d2""#, stated), "second");
    let spec = plan(&read_archive(file.path()).unwrap(), Options::default()).unwrap().spec;
    assert_eq!([spec.disks[0].size_bytes, spec.disks[1].size_bytes], [0, 3 << 20]);
}
