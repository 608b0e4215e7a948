//! Tests of the formats that only Xen guests are booted from: XFS, LVM and `menu.lst`.

use super::images::{XFS_V4, XFS_V5, lvm, xfs, xfs_with_dirty_log};
use super::*;

/// Offset of the first physical volume's metadata area in [`lvm`]'s disk, and of the second's.
pub(super) const METADATA_AREAS: [usize; 2] = [(1 << 20) + 4096, (13 << 20) + 4096];

fn boot_xen(disk: Vec<u8>) -> Result<Boot, BootDiskError> {
    let limits = SizeLimits { initrd_bytes_max: 16 << 20, ..LIMITS };
    find(Box::new(disk), Formats::Extended, limits, "", None)
}

fn xen_error(disk: Vec<u8>) -> String {
    boot_xen(disk).map(|boot| boot.description).unwrap_err().to_string()
}

fn centos_7(initrd: &[u8]) -> FileTree {
    let script = include_str!("centos7-grub.cfg").replace("@UUID@", ROOT_UUID);
    let environment = b"saved_entry=CentOS Linux (3.10.0-957.el7.x86_64) 7 (Core)\n";
    FileTree::new()
        .file("boot/grub2/grub.cfg", script.as_bytes())
        .file("boot/grub2/grubenv", environment)
        .file("boot/vmlinuz-3.10.0-1160.el7.x86_64", b"kernel 1160")
        .file("boot/vmlinuz-3.10.0-957.el7.x86_64", b"kernel 957")
        .file("boot/initramfs-3.10.0-957.el7.x86_64.img", initrd)
}

/// The initrd is larger than the volume's first segment, and /boot larger than a directory block.
#[test]
fn centos_7_boots_its_saved_entry_from_xfs_in_lvm() {
    let initrd: Vec<u8> = (0..10u32 << 18).flat_map(u32::to_le_bytes).collect();
    let names = (0..300).map(|index| format!("boot/config-{index}"));
    let tree = names.fold(centos_7(&initrd), |tree, name| tree.file(&name, b""));
    for options in [XFS_V4, XFS_V5] {
        let disk = lvm(&xfs(&tree, options));
        assert!(error(&disk).contains("found: LVM on partition 1"), "virtio uses firmware");
        let boot = boot_xen(disk).unwrap();
        assert_eq!(boot.kernel, b"kernel 957");
        assert!(boot.initrd.as_ref() == Some(&initrd), "{options}");
        assert_eq!(boot.command_line, "root=/dev/mapper/centos-root ro rd.lvm.lv=centos/root");
        assert!(boot.description.ends_with("on logical volume centos/root (XFS)"));
    }
}

/// AlmaLinux 8 keeps the command line in GRUB's environment block, which is on the EFI system
/// partition if it was installed with UEFI.
#[test]
fn almalinux_8_boots_with_its_kernelopts() {
    let script = b"load_env\nset default=\"${saved_entry}\"\n\
                   set default_kernelopts=\"root=/dev/xvda2\"\ninsmod blscfg\nblscfg\n";
    let environment = b"saved_entry=id-4.18.0-80\nkernelopts=root=/dev/mapper/almalinux-root\n";
    let mut entries = FileTree::new();
    for version in ["4.18.0-553", "4.18.0-80"] {
        let entry = format!("linux /vmlinuz-{version}\noptions $kernelopts $tuned_params\n");
        entries = entries
            .file(&format!("loader/entries/id-{version}.conf"), entry.as_bytes())
            .file(&format!("vmlinuz-{version}"), version.as_bytes());
    }
    let reset = entries.clone().file("grub2/grub.cfg", script);
    let bios = reset.clone().file("grub2/grubenv", environment);
    let uefi = entries.link("grub2/grubenv", "../efi/EFI/almalinux/grubenv");
    let esp =
        vfat(2, &[("EFI/almalinux/grub.cfg", script), ("EFI/almalinux/grubenv", environment)]);
    for (disk, kernel, root) in [
        (mbr(&[xfs(&bios, XFS_V5)]), "4.18.0-80", "root=/dev/mapper/almalinux-root"),
        (gpt(&[esp, xfs(&uefi, XFS_V5)]), "4.18.0-80", "root=/dev/mapper/almalinux-root"),
        (mbr(&[xfs(&reset, XFS_V5)]), "4.18.0-553", "root=/dev/xvda2"),
    ] {
        let boot = boot_xen(disk).unwrap();
        assert_eq!((&boot.kernel[..], &boot.command_line[..]), (kernel.as_bytes(), root));
    }
}

#[test]
fn a_dirty_xfs_log_is_replayed_or_else_ignored() {
    /// The log's first sector, according to `xfs_logprint`.
    const LOG: usize = 32_816 * 512;
    let mut disk = xfs_with_dirty_log();
    assert_eq!(boot_xen(disk.clone()).unwrap().kernel, b"new kernel");
    disk[LOG..LOG + (64 << 10)].fill(0x5a);
    assert_eq!(boot_xen(disk).unwrap().kernel, b"old kernel");
}

/// Replaces the current metadata of a physical volume, and makes it wrap around the area's end.
fn edit_metadata(disk: &mut [u8], area: usize, edit: impl Fn(&str) -> String) {
    let area = &mut disk[area..];
    let [area_bytes, start, bytes] = [32, 40, 48].map(|at| read::Fields(area).u64(at) as usize);
    let text = edit(str::from_utf8(&area[start..start + bytes]).unwrap());
    let (first, rest) = text.as_bytes().split_at(512);
    area[area_bytes - 512..area_bytes].copy_from_slice(first);
    area[512..512 + rest.len()].copy_from_slice(rest);
    let mut crc = crc32fast::Hasher::new_with_initial(!0xf597_a6cf);
    crc.update(text.as_bytes());
    area[40..48].copy_from_slice(&(area_bytes as u64 - 512).to_le_bytes());
    area[48..56].copy_from_slice(&(text.len() as u64).to_le_bytes());
    area[56..60].copy_from_slice(&(!crc.finalize()).to_le_bytes());
}

#[test]
fn the_newest_lvm_metadata_applies() {
    let mut disk = lvm(&ext4(&debian_root()));
    let renamed = |text: &str| text.replace("seqno = 4", "seqno = 5").replace("root {", "new {");
    edit_metadata(&mut disk, METADATA_AREAS[1], renamed);
    assert!(boot_xen(disk).unwrap().description.starts_with("logical volume centos/new (ext4)"));
}

#[test]
fn a_logical_volume_may_continue_on_another_disk() {
    let mut disk = lvm(&ext4(&debian_root()));
    disk[13 << 20..].fill(0);
    assert_eq!(boot_xen(disk).unwrap().kernel, b"kernel 40");
}

#[test]
fn an_unreadable_root_filesystem_does_not_hide_the_boot_partition() {
    let mut root = xfs(&centos_7(b""), XFS_V5);
    let inodes = root[..1 << 20]
        .as_chunks_mut::<512>()
        .0
        .iter_mut()
        .filter(|inode| inode.starts_with(b"IN"));
    inodes.for_each(|inode| inode.fill(0));
    assert!(xen_error(root.clone()).contains("the filesystem is damaged: XFS"));
    assert_eq!(boot_xen(mbr(&[ext4(&debian_root()), root])).unwrap().kernel, b"kernel 40");
}

#[test]
fn unusable_logical_volumes_give_specific_errors() {
    let disk = lvm(&ext4(&debian_root()));
    let unreadable = "found: thin, striped or RAID storage on logical volume centos/";
    for (from, to, words) in [
        ("\"striped\"", "\"thin\"", unreadable),
        ("\"pv1\", 0", "\"pv1\", 0, \"pv0\", 0", unreadable),
        ("extent_size = 2048", "extent_size = 18446744073709551615", unreadable),
        ("extent_size = 2048", "extent_size = 0", "found: no known filesystem"),
        ("pe_start = 2048", "pe_start = 99999999999", "a read past the end"),
        ("logical_volumes {", "logical_volumes", "LVM: the metadata has a syntax error"),
    ] {
        let mut disk = disk.clone();
        for area in METADATA_AREAS {
            edit_metadata(&mut disk, area, |text| text.replace(from, to));
        }
        let error = xen_error(disk);
        assert!(error.contains(words), "{to}: {error}");
    }
    for (field, words) in [(55, "has more than 262144 bytes"), (56, "checksum")] {
        let mut disk = disk.clone();
        METADATA_AREAS.iter().for_each(|area| disk[area + field] ^= 1);
        let error = xen_error(disk);
        assert!(error.starts_with("partition 1") && error.contains(words), "{error}");
    }
}

#[test]
fn menu_lst_ranks_between_grub_cfg_and_symlinks() {
    let with_menu = |default: &str| {
        let menu = format!(
            "# kopt=root=/dev/hda1 ro\n{default}\ntimeout 2\n\n\
             title\t\tDebian, kernel 40\nroot\t\t(hd0,0)\n\
             kernel\t\t/boot/vmlinuz-6.1.0-40-cloud-amd64 root=/dev/xvda2 ro\n\
             title Other operating systems:\nroot\n\
             title Debian, kernel 9\r\n\
             \tkernel --no-mem-option (hd0,0)/boot/vmlinuz-6.1.0-9-cloud-amd64 console=hvc0 ro\r\n\
             \tinitrd (hd0,0)/boot/initrd.img-6.1.0-9-cloud-amd64\r\n"
        );
        debian_root().file("boot/grub/menu.lst", menu.as_bytes())
    };
    let disk = |default| ext4(&with_menu(default).without("boot/grub/grub.cfg"));
    for default in ["", "default 0", "default\t\tsaved", "default 1", "default 9"] {
        let boot = boot_xen(disk(default)).unwrap();
        assert_eq!((&boot.kernel[..], boot.initrd), (&b"kernel 40"[..], None), "{default}");
        assert_eq!(boot.command_line, "root=/dev/xvda2 ro");
    }
    let third = boot_xen(disk("default=2")).unwrap();
    assert_eq!((&third.kernel[..], &third.command_line[..]), (&b"kernel 9"[..], "console=hvc0 ro"));
    assert_eq!(third.initrd.as_deref(), Some(&b"initrd 9"[..]));

    assert_eq!(boot_xen(ext4(&with_menu("default=2"))).unwrap().kernel, b"kernel 40");
    assert_eq!(boot(&disk("")).unwrap().kernel, b"kernel 9", "virtio guests use the links");
}
