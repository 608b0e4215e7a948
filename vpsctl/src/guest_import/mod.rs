//! Translates a guest of another platform into a domain.
//!
//! 1. A reader ([`libvirt`], [`proxmox`], [`ovf`], [`xva`] or [`xl`]) turns the guest's configuration into a
//!    [`Description`]. The format is detected by content, but a file named like an appliance must
//!    be one.
//! 2. [`plan()`] combines the description with the command's flags into a domain specification, with
//!    a note for each setting that is ignored or changed.
//! 3. [`inspect`] reads the guest's disks, to complete the description and to predict whether the
//!    guest will boot and find its network.
//!
//! [`host`] runs the source platform's own tools, [`uefi`] converts firmware variables, [`tpm`] the
//! state of a TPM, and [`guest_list`] reads the operator's CSV file. Nothing here calls the API.
//!
//! After the inspection has corrected the description, the import plans again. One mechanism thus
//! serves all source formats.

mod description;
#[cfg(test)]
mod fuzz;
pub(crate) mod guest_list;
pub(crate) mod host;
pub(crate) mod inspect;
mod libvirt;
mod ovf;
mod plan;
mod probe;
mod proxmox;
mod seed;
pub(crate) mod tpm;
pub(crate) mod uefi;
mod xen_host;
pub(crate) mod xl;
mod xml;
mod xva;

use std::fs::File;
use std::io::Read;
use std::path::Path;

use drover_disk_formats::archive;
use drover_types::{decode_lines, decode_text};

use crate::disk_copy::Container;
pub(crate) use description::{Description, Format};
pub(crate) use plan::{
    Content, GuestAddress, GuestBus, GuestMac, GuestModel, GuestNetwork, GuestUuid, Options, Plan,
    bus_of, model_of, plan,
};

/// Maximum size of a configuration file.
pub(crate) const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads a configuration file or an archive. It blocks while an archive is decompressed, and its
/// checksums are verified.
///
/// # Errors
/// The file is unreadable, malformed, or of no supported format.
pub(crate) fn read(path: &Path) -> Result<Description, String> {
    const ACCEPTED: &str = "accepted: libvirt XML, a Proxmox VM configuration, an OVA, an OVF, an \
                            XVA or an xl.cfg. For a disk alone, use vpsctl image import";
    let bytes = read_beginning(path).map_err(|error| error.to_string())?;
    if let Some(guest) = read_archive(path, &bytes)? {
        return Ok(guest);
    }
    let lines = decode_lines(&bytes);
    if lines.contains('\0') || bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("not a text file of at most 1 MiB; {ACCEPTED}"));
    }
    // An appliance may be a stranger's file, and the other formats can name any file on this machine.
    let name = path.to_string_lossy().to_lowercase();
    let name =
        [".gz", ".zst", ".xz", ".bz2"].iter().fold(&*name, |name, end| name.trim_end_matches(end));
    let is_appliance = [".ova", ".ovf", ".xva"].iter().any(|end| name.ends_with(end));
    let no_appliance = || {
        "it is named like an appliance, but it is neither an OVA nor an OVF nor an XVA".to_owned()
    };
    match lines.lines().find(|line| !line.is_empty() && !line.starts_with('#')) {
        None => Err(format!("the file has no settings; {ACCEPTED}")),
        Some(line) if line.starts_with('<') => {
            let text = decode_text(&bytes).unwrap_or(lines);
            let document = xml::parse(&text)?;
            match document.root_element().tag_name().name() {
                "Envelope" => ovf::read_folder(&document, path),
                _ if is_appliance => Err(no_appliance()),
                "domain" | "domstatus" => libvirt::read(&document),
                other => Err(format!("an XML document with the root <{other}>; {ACCEPTED}")),
            }
        }
        Some(_) if is_appliance => Err(no_appliance()),
        Some(line) if proxmox::setting(line).is_some() => proxmox::read_file(&lines, path),
        Some(_) => xl::read(&bytes),
    }
}

/// Reads an OVA or XVA, which may be compressed. `None` if a file that begins with `head` is neither.
fn read_archive(path: &Path, head: &[u8]) -> Result<Option<Description>, String> {
    let (file, all) = (Container::new(path), 0..u64::MAX);
    // A configuration may come from a pipe, which cannot be read again.
    let content = if path.is_file() { file.decompress(&all, path) } else { Ok(None) };
    let (file, head) = match content.map_err(|error| error.to_string())? {
        Some((content, _)) => {
            (content.clone(), content.head(&all).map_err(|error| error.to_string())?)
        }
        None => (file, head.to_vec()),
    };
    if archive::is_xva(&head) {
        return xva::read(&file, path).map(Some);
    }
    (head.get(257..262) == Some(b"ustar")).then(|| ovf::read_archive(file, path)).transpose()
}

/// Tells appliances apart: `DIGEST:PATH`. The digest covers the path too, because `import_source`
/// cuts a long one short.
fn fingerprint(descriptor: &str, path: &Path) -> String {
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let content = [path.as_os_str().as_encoded_bytes(), descriptor.as_bytes()].join(&0_u8);
    let digest = ring::digest::digest(&ring::digest::SHA256, &content);
    format!("{}:{}", hex::encode(digest), path.display())
}

/// The file's content, cut one byte after [`FILE_BYTES_MAX`].
pub(crate) fn read_beginning(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_named_like_an_appliance_must_be_one() {
        let folder = tempfile::tempdir().unwrap();
        let libvirt = "<domain><name>a</name><memory>65536</memory></domain>";
        for name in ["a.ova", "a.OVF", ".Ova", "a.xva"] {
            for text in [libvirt, "name: a\n", "name = 'a'\n"] {
                let path = folder.path().join(name);
                std::fs::write(&path, text).unwrap();
                assert!(read(&path).unwrap_err().contains("neither an OVA nor an OVF"));
            }
        }
    }

    #[test]
    fn the_format_is_detected_however_the_file_was_saved() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let libvirt =
            "\n<?xml version='1.0'?>\n<domain><name>a</name><memory>65536</memory></domain>";
        for (text, format) in [
            (libvirt, Format::Libvirt),
            ("#a = b\nargs: -a b=c\nname: a\n", Format::Proxmox),
            ("# a: b\nname = 'a'\nextra = 'b: c'\n", Format::Xl),
        ] {
            let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [text.as_bytes().to_vec(), windows.into_bytes(), utf16] {
                std::fs::write(&file, bytes).unwrap();
                let guest = read(file.path()).unwrap();
                assert_eq!((guest.format, guest.name.as_deref()), (format, Some("a")));
            }
        }
        for bytes in [&b""[..], b"QFI\xfb\0\0\0\x03", b"<network/>"] {
            std::fs::write(&file, bytes).unwrap();
            assert!(read(file.path()).unwrap_err().contains("accepted: libvirt XML"));
        }
    }
}
