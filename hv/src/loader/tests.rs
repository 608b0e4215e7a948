//! Tests with small kernels that are built here byte by byte.

use std::path::PathBuf;

use drover_vmm_api::config::{BootDiskConfig, OnReboot};
use proptest::prelude::*;
use tempfile::NamedTempFile;

use super::*;
use crate::memory;

const LOAD_ADDRESS: u64 = 0x100_0000;
const PVH_ENTRY: u32 = 0x100_0040;
const LINUX_ENTRY: u64 = 0x100_0080;
const SEGMENT_OFFSET: usize = 0x1000;
/// Memory that the decompressor of a [`bzimage`] needs.
const INIT_BYTES: u32 = 8 << 20;

/// A vmlinux with one segment, which contains the notes.
fn vmlinux() -> Vec<u8> {
    let mut segment = vec![0xabu8; 0x3000];
    let mut note = Vec::new();
    for (kind, name, description) in [
        (1u32, &b"GNU\0"[..], &[1u8, 2, 3, 4, 5][..]),
        (18, b"Xen\0", &u64::from(PVH_ENTRY).to_le_bytes()),
    ] {
        note.extend((name.len() as u32).to_le_bytes());
        note.extend((description.len() as u32).to_le_bytes());
        note.extend(kind.to_le_bytes());
        note.extend(name);
        note.extend(description);
        note.resize(note.len().next_multiple_of(4), 0);
    }
    segment[0x100..0x100 + note.len()].copy_from_slice(&note);

    let mut elf = vec![0u8; SEGMENT_OFFSET];
    elf[..6].copy_from_slice(b"\x7fELF\x02\x01");
    elf[18] = 62;
    elf[24..32].copy_from_slice(&LINUX_ENTRY.to_le_bytes());
    elf[32] = 64;
    elf[54] = 56;
    elf[56] = 2;
    let mut header = |at: usize, kind: u32, offset: u64, address: u64, file: u64, memory: u64| {
        elf[at..at + 4].copy_from_slice(&kind.to_le_bytes());
        for (field, value) in [(8, offset), (24, address), (32, file), (40, memory)] {
            elf[at + field..at + field + 8].copy_from_slice(&value.to_le_bytes());
        }
    };
    let (offset, length) = (SEGMENT_OFFSET as u64, segment.len() as u64);
    header(64, 1, offset, LOAD_ADDRESS, length, length + 0x1000);
    header(64 + 56, 4, offset + 0x100, 0, note.len() as u64, note.len() as u64);
    elf.extend(segment);
    elf
}

/// A bzImage with this payload, whose decompressor begins with 0x30 bytes.
fn bzimage(payload: &[u8]) -> Vec<u8> {
    let mut file = vec![0u8; 2 * 512];
    file.extend([0xdc; 0x30]);
    file.extend(payload);
    file.resize(file.len().next_multiple_of(16) + 64, 0);
    let paragraphs = (file.len() as u32 - 1024) / 16;
    let fields: [(usize, &[u8]); 12] = [
        (0x1f1, &[1]),
        (0x1f2, &[1, 0]),
        (0x1f4, &paragraphs.to_le_bytes()),
        // The header ends at 0x26c.
        (0x201, &[0x6a]),
        (0x202, b"HdrS"),
        (0x206, &0x20fu16.to_le_bytes()),
        (0x230, &(2u32 << 20).to_le_bytes()),
        // Relocatable, and with a 64-bit entry point.
        (0x234, &[1, 21, 1, 0]),
        (0x248, &0x30u32.to_le_bytes()),
        (0x24c, &(payload.len() as u32).to_le_bytes()),
        (0x258, &LOAD_ADDRESS.to_le_bytes()),
        (0x260, &INIT_BYTES.to_le_bytes()),
    ];
    for (at, bytes) in fields {
        file[at..at + bytes.len()].copy_from_slice(bytes);
    }
    file
}

fn with_size(mut compressed: Vec<u8>, size: usize) -> Vec<u8> {
    compressed.extend((size as u32).to_le_bytes());
    compressed
}

fn zstd(elf: &[u8]) -> Vec<u8> {
    // With a checksum, as kernels are compressed.
    let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), 1).unwrap();
    encoder.include_checksum(true).unwrap();
    std::io::Write::write_all(&mut encoder, elf).unwrap();
    with_size(encoder.finish().unwrap(), elf.len())
}

fn lz4(elf: &[u8]) -> Vec<u8> {
    let mut stream = vec![0x02, 0x21, 0x4c, 0x18];
    for chunk in elf.chunks(5000) {
        let block = lz4_flex::block::compress(chunk);
        stream.extend((block.len() as u32).to_le_bytes());
        stream.extend(block);
    }
    with_size(stream, elf.len())
}

fn file(bytes: &[u8]) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(file.path(), bytes).unwrap();
    file
}

fn config(kernel: PathBuf, initramfs: Option<PathBuf>) -> DomainConfig {
    DomainConfig {
        uid: "u".into(),
        name: "domains/a".into(),
        epoch: 1,
        vcpus: 1,
        memory_bytes: 64 << 20,
        cpu_features: None,
        boot_size: None,
        cpu_cap_percent: 0,
        vhost_net: false,
        machine_version: 0,
        cpu_model: None,
        cpu_name: None,
        disabled_hyper_v_hints: Vec::new(),
        tpm_id: None,
        idle_store: None,
        kernel: Some(kernel),
        initramfs,
        boot_disk: None,
        firmware: None,
        vga_bios_dir: None,
        command_line: "console=ttyS0".into(),
        hyper_v: false,
        xen: false,
        clock_zone: None,
        interfaces: Vec::new(),
        disks: Vec::new(),
        guest_agent: false,
        generation_id: None,
        smbios_uuid: None,
        restore: None,
        on_reboot: OnReboot::Restart,
        boot_order: drover_vmm_api::config::BootOrder::default(),
        clock_offset_seconds: None,
        direct_boot: None,
    }
}

fn try_load(bytes: &[u8], command_line: &str) -> Result<(GuestMemory, LoadedKernel), FieldError> {
    let memory = memory::create(64 << 20).unwrap();
    let file = file(bytes);
    let mut config = config(file.path().to_owned(), None);
    config.command_line = command_line.into();
    load(&memory, &config, GuestAddress(0xe0000)).map(|loaded| (memory, loaded))
}

/// Every compression format loads the kernel at the same address. An ELF file starts at its PVH
/// entry, and a bzImage always at its 64-bit entry.
#[test]
fn every_compression_loads_the_same_kernel() {
    let elf = vmlinux();
    let mut no_note = elf.clone();
    no_note[SEGMENT_OFFSET + 0x100..SEGMENT_OFFSET + 0x140].fill(0);
    let bzimages = [bzimage(&elf), bzimage(&zstd(&elf)), bzimage(&lz4(&elf)), bzimage(&no_note)];
    let with_entries = bzimages.iter().map(|file| (file, LINUX_ENTRY));
    for (bytes, entry) in with_entries.chain([(&elf, PVH_ENTRY.into())]) {
        let (memory, loaded) = try_load(bytes, "nokaslr").unwrap();
        assert_eq!(loaded.entry, GuestAddress(entry));
        assert_eq!(matches!(loaded.protocol, BootProtocol::Linux { .. }), entry == LINUX_ENTRY);
        let mut segment = vec![0; 0x3001];
        memory.read_slice(&mut segment, GuestAddress(LOAD_ADDRESS)).unwrap();
        assert_eq!(segment[0x140..0x3000], elf[SEGMENT_OFFSET + 0x140..]);
        assert_eq!(segment[0x3000], 0);
    }
}

/// With an unsupported compression format, the guest starts in the kernel's decompressor.
#[test]
fn other_compressions_are_left_to_the_guest() {
    for payload in [&[0x1f, 0x8b, 8, 0, 1, 2, 3][..], b"\xfd7zXZ\0...", b"BZh9", b"what is this"] {
        let (memory, loaded) = try_load(&bzimage(payload), "").unwrap();
        assert_eq!(loaded.entry, GuestAddress(LOAD_ADDRESS + 0x200));
        let mut code = vec![0; 0x30 + payload.len()];
        memory.read_slice(&mut code, GuestAddress(LOAD_ADDRESS)).unwrap();
        assert_eq!((&code[..0x30], &code[0x30..]), (&[0xdc; 0x30][..], payload));
    }
}

/// A kernel that would find no Xen devices is rejected before boot, in every compression format.
#[test]
fn a_xen_guest_needs_pvh_support_or_the_platform_device() {
    let pack = |command: &[&str], elf: &[u8]| {
        let input = file(elf);
        std::process::Command::new(command[0])
            .args(&command[1..])
            .arg(input.path())
            .output()
            .unwrap()
            .stdout
    };
    for (elf, machine_version, refusal) in [
        (xen_vmlinux(true), 3, None),
        (xen_vmlinux(true), 4, None),
        (vmlinux(), 3, Some("no support for Xen")),
        (vmlinux(), 4, Some("no support for Xen")),
        (xen_vmlinux(false), 3, Some("cluster policy set machine-version=4")),
    ] {
        // As Linux's scripts/xz_wrap.sh calls it.
        let xz = pack(&["xz", "-c", "--check=crc32", "--x86", "--lzma2=dict=32MiB"], &elf);
        let packed =
            [zstd(&elf), lz4(&elf), pack(&["gzip", "-cn"], &elf), with_size(xz, elf.len())];
        for bytes in packed.iter().map(|payload| bzimage(payload)).chain([elf]) {
            let said = load_xen(&bytes, machine_version).err().map(|error| error.to_string());
            assert_eq!(said.is_some(), refusal.is_some(), "{said:?}");
            if let Some((said, words)) = said.zip(refusal) {
                assert!(said.contains(words) && said.contains("CONFIG_XEN_PVH"), "{said}");
            }
        }
    }
}

/// CentOS 7's `xen-blkfront` does not load with a parameter that it does not know.
#[test]
fn a_xen_kernel_without_pvh_decompresses_itself_and_gets_no_parameters() {
    let (entry, command_line) = load_xen(&bzimage(&zstd(&xen_vmlinux(false))), 4).unwrap();
    assert_eq!((entry, command_line.as_str()), (LOAD_ADDRESS + 0x200, "nokaslr"));
    let (entry, command_line) = load_xen(&bzimage(&zstd(&xen_vmlinux(true))), 4).unwrap();
    assert_eq!(entry, LINUX_ENTRY);
    assert_eq!(command_line, "xen_blkfront.max_indirect_segments=128 nokaslr");
}

/// A kernel with `CONFIG_XEN`.
fn xen_vmlinux(has_pvh_entry: bool) -> Vec<u8> {
    let notes = SEGMENT_OFFSET + 0x100;
    let mut elf = vmlinux();
    elf[notes + 8..notes + 16].copy_from_slice(b"\x05\0\0\0Xen\0");
    if !has_pvh_entry {
        elf[notes + 32] = 1;
    }
    elf
}

/// Loads a Xen guest's kernel, and returns its entry point and command line.
fn load_xen(bytes: &[u8], machine_version: u32) -> Result<(u64, String), FieldError> {
    let (kernel, memory) = (file(bytes), memory::create(64 << 20).unwrap());
    let config = DomainConfig {
        xen: true,
        machine_version,
        command_line: "nokaslr".into(),
        ..config(kernel.path().to_owned(), None)
    };
    let loaded = load(&memory, &config, GuestAddress(0xe0000))?;
    let mut line = [0; 128];
    memory.read_slice(&mut line, COMMAND_LINE_START).unwrap();
    Ok((loaded.entry.0, String::from_utf8_lossy(&line).trim_end_matches('\0').to_owned()))
}

/// A kernel with a 64-bit relocation at 0x1000, a 32-bit one at 0x1010 and, as up to Linux 6.14,
/// optionally an inverse one at 0x1020.
fn with_relocations(has_inverse: bool) -> Vec<u8> {
    let mut elf = vmlinux();
    let section_headers = elf.len() as u64;
    elf[40..48].copy_from_slice(&section_headers.to_le_bytes());
    (elf[58], elf[60]) = (64, 2);
    elf.extend([0xee; 128]);
    let place = |offset: u32| 0x8000_0000 + LOAD_ADDRESS as u32 + offset;
    let inverse: &[u32] = if has_inverse { &[0, place(0x1020)] } else { &[] };
    for word in [&[0, place(0x1000)], inverse, &[0, place(0x1010)]].concat() {
        elf.extend(word.to_le_bytes());
    }
    elf
}

/// The physical and virtual addresses are randomized, all relocations get the same offset, and the
/// KASLR flag is set.
#[test]
fn kernels_get_random_addresses() {
    const UNMOVED: u64 = 0xabab_abab_abab_abab;
    for has_inverse in [true, false] {
        let file = bzimage(&zstd(&with_relocations(has_inverse)));
        let load = |command_line: &str| {
            let (memory, loaded) = try_load(&file, command_line).unwrap();
            let start = loaded.entry.0 - (LINUX_ENTRY - LOAD_ADDRESS);
            let long = |at| memory.read_obj::<u64>(GuestAddress(start + at)).unwrap();
            let offset = long(0x1000).wrapping_sub(UNMOVED);
            assert!(offset < 1 << 30, "it has left the kernel's gigabyte");
            assert!(offset.is_multiple_of(2 << 20) && start.is_multiple_of(2 << 20));
            let word = |value: u64| u64::from(value as u32);
            assert_eq!(word(long(0x1010)), word(UNMOVED + offset));
            let inverse = if has_inverse { UNMOVED.wrapping_sub(offset) } else { UNMOVED };
            assert_eq!(word(long(0x1020)), word(inverse));
            assert_eq!(long(0x1030), UNMOVED);
            let BootProtocol::Linux { parameters, .. } = loaded.protocol else { panic!() };
            let flags: u8 = memory.read_obj(GuestAddress(parameters.0 + 0x211)).unwrap();
            (start, offset, flags)
        };
        let loaded: Vec<_> = (0..20).map(|_| load("quiet")).collect();
        assert!(loaded.iter().any(|(start, ..)| *start != loaded[0].0), "{loaded:x?}");
        assert!(loaded.iter().any(|(_, offset, _)| *offset != loaded[0].1), "{loaded:x?}");
        assert!(loaded.iter().all(|(.., flags)| *flags == 2));
        assert_eq!(load("quiet nokaslr"), (LOAD_ADDRESS, 0, 0));
        assert!((0..20).all(|_| load("mem=48M").0 == LOAD_ADDRESS), "it might not be in memory");
    }
}

/// Every offset is within bounds, and every valid offset can occur.
#[test]
fn random_addresses_cover_the_whole_range() {
    const MIB: u64 = 1 << 20;
    let offsets = |end: u64, room_end: u64| -> std::collections::BTreeSet<u64> {
        let offset = |random: u128| Randomness::new("", room_end, random << 64).unwrap();
        (0..100).map(|random| offset(random).physical_offset(end, 2 * MIB)).collect()
    };
    assert_eq!(
        offsets(60 * MIB, 67 * MIB).into_iter().collect::<Vec<_>>(),
        [0, 2 * MIB, 4 * MIB, 6 * MIB]
    );
    assert_eq!(offsets(60 * MIB, 10 * MIB).into_iter().collect::<Vec<_>>(), [0]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// A corrupt kernel can at worst fail its own boot (I6).
    #[test]
    fn corrupt_kernels_do_not_panic(
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        in_headers in any::<bool>(),
        packed in any::<bool>(),
    ) {
        let mut elf = with_relocations(true);
        let damage_to = |bytes: &mut [u8]| {
            // Corrupt only the bytes that the loader interprets.
            let last = bytes.len() - 1;
            for (at, byte) in &damage {
                let at = if in_headers { at.index(0x280) } else { last - at.index(40) };
                bytes[at] = *byte;
            }
        };
        if packed {
            damage_to(&mut elf);
            let _ = try_load(&bzimage(&elf), "");
        } else {
            let mut file = bzimage(&elf);
            damage_to(&mut file);
            let _ = try_load(&file, "");
        }
    }
}

/// The error for a file that is not a kernel names the field and the reason.
#[test]
fn bad_kernels_are_explained() {
    let elf = vmlinux();
    let packed = bzimage(&zstd(&elf));
    let mut damaged = packed.clone();
    damaged[1024 + 0x30 + 20..1024 + 0x30 + 40].fill(0xff);
    let mut huge = zstd(&elf);
    let size_at = huge.len() - 4;
    huge[size_at..].fill(0xff);
    let mut no_note = elf.clone();
    no_note[SEGMENT_OFFSET + 0x100..SEGMENT_OFFSET + 0x140].fill(0);
    let mut arm = elf.clone();
    arm[18] = 183;
    let changed = |at: usize, bytes: &[u8]| {
        let mut file = packed.clone();
        file[at..at + bytes.len()].copy_from_slice(bytes);
        file
    };
    let mut outside = with_relocations(false);
    let last = outside.len() - 4;
    outside[last..].copy_from_slice(&0x8100_4ffdu32.to_le_bytes());
    let mut low = elf.clone();
    low[64 + 24..64 + 32].copy_from_slice(&0x1000u64.to_le_bytes());
    let mut too_large = bzimage(b"BZh9");
    too_large[0x260..0x264].copy_from_slice(&(256u32 << 20).to_le_bytes());
    let cases: &[(&[u8], &str, &str)] = &[
        (b"#!/bin/sh\n", "kernel", "is not a kernel: neither"),
        (b"", "kernel", "is empty"),
        (&[0; 4096], "kernel", "is not a kernel: neither"),
        (&packed[..packed.len() - 20], "kernel", "is truncated: it ends at byte"),
        (&packed[..0x210], "kernel", "is truncated"),
        (&changed(0x206, &[11]), "kernel", "boot protocol 2.11, older than 2.12"),
        (&changed(0x236, &[0]), "kernel", "is a kernel for 32-bit CPUs"),
        (&bzimage(&outside), "kernel", "address 0x81004ffd is outside the kernel"),
        (&damaged, "kernel", "is damaged: its ZSTD payload"),
        (&bzimage(&huge), "kernel", "would decompress to 4294967295 bytes"),
        (&bzimage(&with_size(zstd(&elf), 100)), "kernel", "is damaged"),
        (&elf[..SEGMENT_OFFSET + 10], "kernel", "is damaged"),
        (&no_note, "kernel", "no PVH entry"),
        (&arm, "kernel", "not a 64-bit ELF file for x86-64"),
        (&low, "memory_bytes", "the kernel needs 0x1000"),
        (&too_large, "memory_bytes", "the kernel needs 0x1000000 to 0x11000000"),
    ];
    for (bytes, field, text) in cases {
        let error = try_load(bytes, "").map(|_| ()).expect_err(text);
        assert_eq!(error.field, *field, "{error}");
        assert!(error.to_string().contains(text), "{error}, expected {text}");
    }
}

#[test]
fn missing_files_are_explained() {
    let memory = memory::create(64 << 20).unwrap();
    let kernel = file(&vmlinux());
    let error =
        load(&memory, &config("/nonexistent/vmlinuz".into(), None), GuestAddress(0)).unwrap_err();
    assert!(error.to_string().starts_with("kernel: /nonexistent/vmlinuz: does not exist"));
    let error = load(&memory, &config("/".into(), None), GuestAddress(0)).unwrap_err();
    assert!(error.to_string().contains("not a regular file"), "{error}");
    let large = tempfile::tempfile().unwrap();
    large.set_len(60 << 20).unwrap();
    let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&large));
    let both = config(kernel.path().to_owned(), Some(path.into()));
    let error = load(&memory, &both, GuestAddress(0)).unwrap_err();
    assert_eq!(error.field, "initramfs");
    assert!(error.to_string().contains("are free above the kernel"), "{error}");
}

/// A disk without partitions, whose kernel has the name of Debian's symbolic link.
fn disk(kernel: &[u8], initrd: &[u8]) -> NamedTempFile {
    let mut image = std::io::Cursor::new(vec![0; 4 << 20]);
    fatfs::format_volume(&mut image, fatfs::FormatVolumeOptions::new()).unwrap();
    image.set_position(0);
    {
        let filesystem = fatfs::FileSystem::new(&mut image, fatfs::FsOptions::new()).unwrap();
        let entry = b"linux /k\ninitrd /i\noptions root=/dev/vda quiet\n";
        let directory = filesystem.root_dir().create_dir("loader").unwrap();
        let entries = directory.create_dir("entries").unwrap();
        for (mut file, bytes) in [
            (entries.create_file("a.conf").unwrap(), &entry[..]),
            (filesystem.root_dir().create_file("k").unwrap(), kernel),
            (filesystem.root_dir().create_file("i").unwrap(), initrd),
        ] {
            std::io::Write::write_all(&mut file, bytes).unwrap();
        }
    }
    file(&image.into_inner())
}

/// The domain's command line is appended to the boot entry's. Each boot reads the disk again, so
/// that a kernel which the guest has upgraded is used.
#[test]
fn a_disk_boots_its_own_kernel_and_is_read_at_each_boot() {
    let disk_file = disk(&bzimage(&zstd(&vmlinux())), b"initrd of the disk");
    let mut config = config(PathBuf::new(), None);
    let path = disk_file.path().to_owned();
    config.command_line += " nokaslr";
    (config.kernel, config.boot_disk) =
        (None, Some(BootDiskConfig { path: path.clone(), own_root: false }));
    let start = || {
        let memory = memory::create(64 << 20).unwrap();
        load(&memory, &config, GuestAddress(0xe0000)).map(|loaded| (memory, loaded))
    };
    let (memory, loaded) = start().unwrap();
    assert_eq!(loaded.entry, GuestAddress(LINUX_ENTRY));
    assert_eq!(initramfs(&memory, loaded), b"initrd of the disk");
    assert_eq!(command_line(&memory, loaded), "root=/dev/vda quiet console=ttyS0 nokaslr");

    let mut upgraded = vmlinux();
    upgraded[SEGMENT_OFFSET + 0x2000] = 0x77;
    std::fs::copy(disk(&upgraded, b"").path(), &path).unwrap();
    let (memory, _) = start().unwrap();
    let byte = memory.read_obj::<u8>(GuestAddress(LOAD_ADDRESS + 0x2000)).unwrap();
    assert_eq!(byte, 0x77, "the kernel that is on the disk now");

    std::fs::copy(disk(b"no kernel at all", b"").path(), &path).unwrap();
    let error = start().map(|_| ()).unwrap_err();
    assert_eq!(error.field, "boot_disk");
    assert!(error.value.contains("is not a kernel: neither a bzImage"), "{error}");
    std::fs::write(&path, vec![0; 1 << 20]).unwrap();
    let error = start().map(|_| ()).unwrap_err();
    assert!(error.to_string().contains("neither a partition table nor a filesystem"), "{error}");
    std::fs::remove_file(&path).unwrap();
    let error = start().map(|_| ()).unwrap_err();
    assert!(error.to_string().contains("the disk cannot be read: No such file"), "{error}");
}

#[test]
fn a_paravirtual_guest_boots_only_a_modified_kernel_with_the_initrd_of_its_disk() {
    let disk = disk(b"the disk's own kernel", b"the disk's initrd");
    let boot = |elf: &[u8]| {
        let (kernel, memory) = (file(&bzimage(&zstd(elf))), memory::create(64 << 20).unwrap());
        let mut config = config(kernel.path().to_owned(), None);
        config.boot_disk = Some(BootDiskConfig { path: disk.path().to_owned(), own_root: false });
        config.cpu_model.get_or_insert_default().paravirtual.get_or_insert_default().msrs = 1;
        load(&memory, &config, GuestAddress(0xe0000)).map(|loaded| initramfs(&memory, loaded))
    };
    let mut elf = vmlinux();
    assert!(boot(&elf).unwrap_err().to_string().contains("CONFIG_PVM_GUEST"));
    elf[0x1800..][..PVM_CPUID.len()].copy_from_slice(&PVM_CPUID);
    assert_eq!(boot(&elf).unwrap(), b"the disk's initrd");
}

/// A field in the parameters of a kernel that was loaded from a bzImage.
fn parameter(memory: &GuestMemory, kernel: LoadedKernel, at: u64) -> u32 {
    let BootProtocol::Linux { parameters, .. } = kernel.protocol else { panic!("{kernel:?}") };
    memory.read_obj(GuestAddress(parameters.0 + at)).unwrap()
}

fn initramfs(memory: &GuestMemory, kernel: LoadedKernel) -> Vec<u8> {
    let mut bytes = vec![0; parameter(memory, kernel, 0x21c) as usize];
    let start = GuestAddress(parameter(memory, kernel, 0x218).into());
    memory.read_slice(&mut bytes, start).unwrap();
    bytes
}

fn command_line(memory: &GuestMemory, kernel: LoadedKernel) -> String {
    let mut bytes = vec![0; 100];
    let start = GuestAddress(parameter(memory, kernel, 0x228).into());
    memory.read_slice(&mut bytes, start).unwrap();
    String::from_utf8(bytes).unwrap().split('\0').next().unwrap().to_owned()
}

/// The parameters contain the file's header, and refer to initramfs, command line and ACPI tables.
/// Page tables map each address to itself.
#[test]
fn linux_gets_its_parameters() {
    let memory = memory::create(64 << 20).unwrap();
    let (kernel, ramdisk) = (file(&bzimage(b"BZh9")), file(b"initramfs!"));
    let config = config(kernel.path().to_owned(), Some(ramdisk.path().to_owned()));
    let loaded = load(&memory, &config, GuestAddress(0xe0000)).unwrap();
    let word = |at| parameter(&memory, loaded, at);
    assert_eq!((word(0x202), word(0x260)), (u32::from_le_bytes(*b"HdrS"), INIT_BYTES));
    assert_eq!((word(0x70), word(0x210) & 0xff, word(0x1ef) & 0xff), (0xe0000, 0xff, 0));
    assert_eq!(initramfs(&memory, loaded), b"initramfs!");
    assert_eq!(command_line(&memory, loaded), "console=ttyS0");
    let ranges: Vec<_> = (0..u64::from(word(0x1e8) & 0xff))
        .map(|i| [0, 8, 16].map(|field| word(0x2d0 + i * 20 + field)))
        .collect();
    assert_eq!(ranges, [[0, 0x9fc00, 1], [0x9fc00, 0x60400, 2], [0x100000, 63 << 20, 1]]);

    let BootProtocol::Linux { page_tables, .. } = loaded.protocol else { panic!() };
    let entry = |table: u64, index: u64| {
        let entry: u64 = memory.read_obj(GuestAddress((table & !0xfff) + index * 8)).unwrap();
        assert_eq!(entry & 3, 3, "it is present and writable");
        entry
    };
    for address in [0u64, 0x6000, 0x1234_5678, 0xbfff_ffff, 0xffff_ffff] {
        let [top, upper, page] = [39, 30, 21].map(|shift| address >> shift & 0x1ff);
        let page = entry(entry(entry(page_tables.0, top), upper), page);
        assert_eq!((page & !0x1f_ffff, page >> 7 & 1), (address & !0x1f_ffff, 1));
    }
}

/// The start info refers to initramfs, command line and ACPI tables, and its memory map lists only
/// RAM as usable.
#[test]
fn start_info_describes_memory() {
    let memory = memory::create(64 << 20).unwrap();
    let (kernel, initramfs) = (file(&vmlinux()), file(b"initramfs!"));
    let config = config(kernel.path().to_owned(), Some(initramfs.path().to_owned()));
    let loaded = load(&memory, &config, GuestAddress(0xe0000)).unwrap();
    let word = |at: u64| memory.read_obj::<u32>(GuestAddress(at)).unwrap();
    let long = |at: u64| memory.read_obj::<u64>(GuestAddress(at)).unwrap();
    let BootProtocol::Pvh { start_info } = loaded.protocol else { panic!("{loaded:?}") };
    let info = start_info.0;
    assert_eq!((word(info), word(info + 4), word(info + 12)), (0x336e_c578, 1, 1));
    assert_eq!(long(info + 32), 0xe0000);

    let module = long(info + 16);
    let (start, length) = (long(module), long(module + 8));
    assert_eq!((start, length), ((64 << 20) - 4096, 10));
    let mut text = [0; 10];
    memory.read_slice(&mut text, GuestAddress(start)).unwrap();
    assert_eq!(&text, b"initramfs!");

    let mut text = [0; 14];
    memory.read_slice(&mut text, GuestAddress(long(info + 24))).unwrap();
    assert_eq!(&text, b"console=ttyS0\0");

    let map = long(info + 40);
    let entries: Vec<_> = (0..u64::from(word(info + 48)))
        .map(|i| (long(map + i * 24), long(map + i * 24 + 8), word(map + i * 24 + 16)))
        .collect();
    assert_eq!(entries, [(0, 0x9fc00, 1), (0x9fc00, 0x60400, 2), (0x100000, 63 << 20, 1)]);
}
