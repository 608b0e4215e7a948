//! Tests the format checks against the headers of commonly imported files.

use super::*;
use crate::ImageId;

/// A zero-filled header with the given bytes at the given offsets.
fn file(parts: &[(usize, &[u8])]) -> Vec<u8> {
    let mut head = vec![0; ImageFormat::HEAD_BYTES];
    for (at, bytes) in parts {
        head[*at..][..bytes.len()].copy_from_slice(bytes);
    }
    head
}

fn qcow2(parts: &[(usize, &[u8])]) -> Vec<u8> {
    let header: [(usize, &[u8]); 5] = [
        (0, b"QFI\xfb\0\0\0\x03"),
        (20, &[0, 0, 0, 16]),
        (24, &[0, 0, 0, 0, 0, 16, 0, 0]),
        (36, &[0, 0, 0, 1]),
        (100, &[0, 0, 0, 112]),
    ];
    file(&[&header, parts].concat())
}

/// An MBR with one Linux partition from sector 2048 on.
fn mbr() -> [(usize, &'static [u8]); 2] {
    [(446, &[0x80, 0, 0, 0, 0x83, 0, 0, 0, 0, 8, 0, 0, 0, 0, 1]), (510, &[0x55, 0xaa])]
}

fn refusal(format: ImageFormat, head: &[u8]) -> String {
    format.check(head).unwrap_err().at("file").to_string()
}

#[test]
fn a_file_of_another_format_is_refused_with_its_name_and_what_to_do() {
    for (head, name, command) in [
        (qcow2(&[]), "a qcow2 image", "--format qcow2"),
        (file(&[(0, b"QFI\xfb\0\0\0\x01")]), "version 1", "qemu-img convert -f qcow "),
        (file(&[(0, b"KDMV")]), "VMDK", "without --format"),
        (file(&[(0, b"# Disk DescriptorFile\r\nversion=1")]), "VMDK", "qemu-img convert -f vmdk"),
        (file(&[(0, b"conectix")]), "VHD ", "without --format"),
        (file(&[(0, b"vhdxfile")]), "VHDX", "without --format"),
        (file(&[(64, b"\x7f\x10\xda\xbe")]), "VDI", "without --format"),
        (file(&[(0, b"machine.ovf"), (257, b"ustar")]), "OVA", "without --format"),
        (b"\x1f\x8b\x08\0".to_vec(), "gzip", "without --format"),
        (b"\xfd7zXZ\0\0".to_vec(), "xz", "without --format"),
        (b"\x28\xb5\x2f\xfd\0".to_vec(), "zstd", "without --format"),
        (b"BZh91AY&SY\0".to_vec(), "bzip2", "without --format"),
        (file(&[(0, b"PK\x03\x04")]), "zip", "unzip"),
        (b"\xef\xbb\xbf\r\n<!DOCTYPE html><title>Login".to_vec(), "a web page", "a login"),
        (b"<HTML>".to_vec(), "a web page", "check the URL"),
    ] {
        let refusal = refusal(ImageFormat::Raw, &head);
        assert!(
            refusal.starts_with("file: the format is set to raw, but the file is "),
            "{refusal}"
        );
        assert!(refusal.contains(name) && refusal.contains(command), "{name}: {refusal}");
    }
}

#[test]
fn a_raw_disk_is_accepted_whatever_it_begins_with() {
    let gzip: (usize, &[u8]) = (0, b"\x1f\x8b\x08");
    let ext4: [(usize, &[u8]); 2] = [(1024 + 24, &[2]), (1024 + 56, b"\x53\xef")];
    for head in [
        vec![],
        vec![1],
        file(&[]),
        file(&mbr()),
        file(&[&mbr()[..], &[gzip]].concat()),
        file(&[gzip, (512, b"EFI PART")]),
        file(&[gzip, (4096, b"EFI PART")]),
        file(&[&ext4[..], &[gzip]].concat()),
        // Without a partition table: LVM, a swap area, a boot sector of FAT.
        file(&[(512, b"LABELONE"), (536, b"LVM2 001")]),
        file(&[(4086, b"SWAPSPACE2")]),
        file(&[(0, b"\xeb\x3c\x90mkfs.fat"), (450, b"any"), (510, &[0x55, 0xaa])]),
    ] {
        assert_eq!(ImageFormat::Raw.check(&head), Ok(()));
        assert_eq!(ImageFormat::Raw.note(&head), None);
    }
    // A boot sector's signature alone is no partition table.
    assert!(ImageFormat::Raw.check(&file(&[gzip, (510, &[0x55, 0xaa])])).is_err());
}

#[test]
fn formats_are_detected_by_content() {
    let cd: (usize, &[u8]) = (32768, b"\x01CD001");
    for (head, format) in [
        (qcow2(&[]), Some(FileFormat::Qcow2)),
        (qcow2(&mbr()), Some(FileFormat::Raw)),
        (file(&[(0, b"KDMV"), cd]), Some(FileFormat::Vmdk)),
        (file(&[cd]), Some(FileFormat::Iso)),
        (file(&[&mbr()[..], &[cd]].concat()), Some(FileFormat::Iso)),
        (file(&[(32768, b"\0BEA01")]), Some(FileFormat::Iso)),
        (file(&[(510, &[0x55, 0xaa])]), Some(FileFormat::Raw)),
        (file(&[(0, b"XFSB")]), None),
    ] {
        assert_eq!(FileFormat::detect(&head), Ok(format));
    }
    for (head, cause) in [("PK\x03\x04", "zip"), ("Not Found", "error page")] {
        assert!(FileFormat::detect(head.as_bytes()).unwrap_err().value.contains(cause));
    }
}

/// The note explains how to attach the ISO to a domain.
#[test]
fn an_iso_is_accepted_with_a_note() {
    let cd: [(usize, &[u8]); 1] = [(32768, b"\x01CD001")];
    for head in [file(&cd), file(&[&mbr()[..], &cd].concat())] {
        assert_eq!(ImageFormat::Raw.check(&head), Ok(()));
        assert!(ImageFormat::Raw.note(&head).unwrap().contains("--cdrom"));
    }
}

#[test]
fn other_files_declared_as_qcow2_are_rejected() {
    assert_eq!(ImageFormat::Qcow2.check(&qcow2(&[])), Ok(()));
    for (head, says) in [
        (file(&mbr()), "a raw disk; accepted: --format raw"),
        (file(&[]), "--format raw, if"),
        (b"\xfd7zXZ\0\0".to_vec(), "without --format"),
        (b"QFI\xfb\0\0\0\x03".to_vec(), "truncated qcow2 file of 8 bytes"),
        (b"QFI\xfb\0\0\0\x01".to_vec(), "qemu-img convert -f qcow "),
    ] {
        let refusal = refusal(ImageFormat::Qcow2, &head);
        assert!(refusal.contains(says), "{refusal}");
    }
}

#[test]
fn unsupported_qcow2_images_are_rejected_with_a_reason() {
    let named: [(usize, &[u8]); 3] =
        [(8, &[0, 0, 0, 0, 0, 0, 2, 0]), (16, &[0, 0, 0, 10]), (512, b"base.qcow2")];
    let nameless: [(usize, &[u8]); 1] = [(8, &[0xff; 8])];
    for (head, says) in [
        (qcow2(&named), "backing file \"base.qcow2\"; accepted: a standalone image"),
        (qcow2(&nameless), "with a backing file"),
        (qcow2(&[(4, &[0, 0, 0, 4])]), "version 4"),
        (qcow2(&[(20, &[0, 0, 0, 8])]), "cluster_bits is 8 (expected 9 to 21)"),
        (qcow2(&[(24, &[0; 8])]), "a disk of 0 bytes"),
        (qcow2(&[(24, &[0xff; 8])]), "up to 16 TiB"),
        (qcow2(&[(32, &[0, 0, 0, 1])]), "encrypted"),
        (qcow2(&[(79, &[1])]), "was not closed"),
        (qcow2(&[(79, &[2])]), "marked as corrupt"),
        (qcow2(&[(79, &[4])]), "external data file"),
        (qcow2(&[(79, &[8])]), "inconsistent compression"),
        (qcow2(&[(72, &[1])]), "unsupported features"),
        (qcow2(&[(104, &[1])]), "inconsistent compression"),
        (qcow2(&[(104, &[2])]), "compression type 2"),
    ] {
        let refusal = refusal(ImageFormat::Qcow2, &head);
        assert!(refusal.contains(says), "{refusal}");
    }
}

/// A guest may have written anything to the disk that its backup holds.
#[test]
fn a_restored_disk_is_known_by_its_name() {
    let is = |id: &str| is_restored_disk(&ImageId::parse(id).unwrap());
    assert!(is("restore-0193f2a57e3c70008000012345678901"));
    assert!(!is("restore-debian") && !is("debian-13"));
}

#[test]
fn an_error_page_is_refused_however_it_begins() {
    let long = format!("<!-- portal -->{}", " x".repeat(ImageFormat::HEAD_BYTES));
    for page in ["Not Found\n", "{\"error\": \"expired\"}", "<h1>403</h1>", &long] {
        assert!(refusal(ImageFormat::Raw, page.as_bytes()).contains("error page"));
    }
}

#[test]
fn a_truncated_raw_disk_is_refused() {
    let gpt = file(&[
        (450, &[0xee, 0, 0, 0, 1, 0, 0, 0, 0xff, 0xff, 0xff, 0xff]),
        (510, b"\x55\xaaEFI PART"),
        (512 + 72, &[2, 0, 0, 0, 0, 0, 0, 0, 128, 0, 0, 0, 128]),
        (1024, &[1]),
        (1024 + 32, &[0, 8, 0, 0, 0, 0, 0, 0, 0xff, 0x0f]),
    ]);
    let ext = file(&[(1024 + 4, &[0, 1]), (1024 + 24, &[2]), (1024 + 56, b"\x53\xef")]);
    let iso = file(&[(32768, b"\x01CD001"), (32768 + 80, &[0, 2]), (32768 + 128, &[0, 8])]);
    for (head, bytes) in [(file(&mbr()), 33 << 20), (gpt, 2 << 20), (ext, 1 << 20), (iso, 1 << 20)]
    {
        assert_eq!(ImageFormat::Raw.check_length(&head, bytes), Ok(()));
        let refusal = ImageFormat::Raw.check_length(&head, bytes - 1).unwrap_err();
        assert!(refusal.value.ends_with(&format!("needs {bytes}")), "{refusal}");
    }
    assert_eq!(ImageFormat::Raw.check_length(&file(&[]), 512), Ok(()));
}
