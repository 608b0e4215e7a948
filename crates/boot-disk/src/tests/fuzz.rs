//! Fuzz targets for our own readers: partition tables, FAT, LVM and boot configurations. Each disk
//! yields a kernel within the limits, or an error.

use drover_fuzz::{Script, actions};

use super::super::read::Fields;
use super::extended::METADATA_AREAS;
use super::*;

/// A disk that has zeros, except for these offsets and bytes.
struct SparseDisk(Vec<(u64, Vec<u8>)>);

impl SparseDisk {
    fn seed(disk: &[u8]) -> Vec<u8> {
        Script::default().with_changes(0, &[], disk).0
    }

    fn of(input: &[u8]) -> Self {
        Self(actions(input).map(|part| (part.address.into(), part.data.to_vec())).collect())
    }

    /// Corrects the checksum of LVM's metadata, so that changes reach its parser.
    fn update_checksum(&mut self, area: u64) {
        let mut header = [0; 64];
        self.read_at(area, &mut header).unwrap();
        let (start, bytes) = (Fields(&header).u32(40), Fields(&header).u16(48));
        let mut text = vec![0; bytes.into()];
        self.read_at(area + u64::from(start), &mut text).unwrap();
        let mut crc = crc32fast::Hasher::new_with_initial(!0xf597_a6cf);
        crc.update(&text);
        self.0.push((area + 56, (!crc.finalize()).to_le_bytes().into()));
    }
}

impl ReadAt for SparseDisk {
    fn read_at(&self, offset: u64, target: &mut [u8]) -> std::io::Result<()> {
        target.fill(0);
        for (at, bytes) in &self.0 {
            let source = bytes.get(offset.saturating_sub(*at) as usize..).unwrap_or_default();
            let target = target.get_mut(at.saturating_sub(offset) as usize..).unwrap_or_default();
            let length = source.len().min(target.len());
            target[..length].copy_from_slice(&source[..length]);
        }
        Ok(())
    }

    fn size(&self) -> u64 {
        64 << 20
    }
}

/// Whether the disk boots, as a normal one or as a rescue disk.
fn boots(disk: impl ReadAt + 'static, is_rescue: bool) -> bool {
    let found = find(Box::new(disk), Formats::Extended, LIMITS, "", is_rescue.then_some("vda"));
    found.is_ok_and(|boot| {
        assert!(boot.kernel.len() as u64 <= LIMITS.kernel_bytes_max);
        assert!(boot.initrd.map_or(0, |initrd| initrd.len() as u64) <= LIMITS.initrd_bytes_max);
        assert!(boot.command_line.len() <= COMMAND_LINE_BYTES_MAX);
        true
    })
}

fn small_fat(mebibytes: usize) -> Vec<u8> {
    vfat(mebibytes, &[("loader/entries/a long name.conf", b"linux /k\n"), ("k", &[7; 600])])
}

#[test]
fn fuzz_partitions_and_fat() {
    let parts = [vec![0; 512], vec![0; 512], vec![0; 512], vec![0; 512], small_fat(2)];
    let disks = [small_fat(16), small_fat(64), gpt(&parts[4..]), mbr(&parts)];
    let seeds = disks.map(|disk| SparseDisk::seed(&disk));
    assert!(seeds.iter().all(|seed| boots(SparseDisk::of(seed), false)));
    drover_fuzz::run("partitions_and_fat", seeds, |input| {
        boots(SparseDisk::of(input), false);
    });
}

#[test]
fn fuzz_lvm() {
    let boots = |input: &[u8]| {
        let mut disk = SparseDisk::of(input);
        METADATA_AREAS.iter().for_each(|area| disk.update_checksum(*area as u64));
        boots(disk, false)
    };
    let seed = SparseDisk::seed(&images::lvm(&small_fat(2)));
    assert!(boots(&seed));
    drover_fuzz::run("lvm", [seed], |input| {
        boots(input);
    });
}

/// Each action is a file: its kind selects the path.
#[test]
fn fuzz_boot_configurations() {
    const PATHS: [&str; 8] = [
        "grub/grub.cfg",
        "grub/grubenv",
        "loader/entries/a-1.conf",
        "loader/entries/a-2+1.conf",
        "loader/loader.conf",
        "extlinux.conf",
        "grub/menu.lst",
        "grub/custom.cfg",
    ];
    let (entry, environment) = (fedora_entry("1").1, "saved_entry=a-1\nkernelopts=ro\n");
    let menu = "set default=\"1>a\"\nmenuentry b {\n}\nsubmenu s {\nmenuentry a {\n\
                linux /vmlinuz-1 root=UUID=1234-ABCD\ninitrd /vmlinuz-1\n}\n}\n";
    let configurations: [&[(u8, &str)]; 8] = [
        &[(0, &debian_grub_cfg("${saved_entry}")), (1, environment)],
        &[(0, include_str!("ubuntu-grub.cfg"))],
        &[(0, include_str!("centos7-grub.cfg"))],
        &[(0, include_str!("fedora-grub.cfg")), (1, environment), (2, &entry)],
        &[(0, "source $prefix/custom.cfg\n"), (7, menu)],
        &[(2, &entry), (3, "linux /vmlinuz-1\nsort-key a\nversion 2~rc1\n"), (4, "default a-*\n")],
        &[(
            5,
            "DEFAULT a\nLABEL a\n LINUX vmlinuz-1\n APPEND initrd=../vmlinuz-1 root=/dev/vda1\n",
        )],
        &[(6, "default 0\ntitle a\nroot (hd0,0)\nkernel (hd0,0)/vmlinuz-1 root=LABEL=a\n")],
    ];
    let seeds = configurations.map(|files| {
        let add =
            |script: Script, (path, text): &(u8, &str)| script.with(*path, 0, text.as_bytes());
        files.iter().fold(Script::default(), add).0
    });
    drover_fuzz::run("boot_configurations", seeds, |input| {
        let mut files = std::collections::BTreeMap::from([("vmlinuz-1", &b"kernel"[..])]);
        files.extend(actions(input).map(|file| (PATHS[usize::from(file.kind % 8)], file.data)));
        boots(vfat(1, &Vec::from_iter(files)), input.len() % 2 == 1);
    });
}
