//! Builds the guest's initramfs on the node: this program, the libraries that it has loaded, and
//! the virtio drivers of the running kernel.

use std::ffi::{CStr, c_int, c_void};
use std::io::Read;
use std::path::Path;

use crate::boot::{MODULE_DIR, initramfs_with};
use crate::cpio::Archive;
use crate::disk_speed::{BARE_FILE, Speed};
use crate::{Result, context, read_text};

const DRIVERS: [&str; 3] = ["virtio_pci", "virtio_blk", "virtio_net"];

/// Writes the initramfs to a file. Overwrites a part of the guest's `volume` to measure its speed.
/// A guest with another kernel than the node's must have its drivers built in.
pub fn write(path: &Path, volume: Option<&Path>, with_drivers: bool) -> Result<()> {
    let mut archive = initramfs_with(&read("/proc/self/exe")?);
    let speed = volume.map_or_else(|| Err("it is in use or read-only".into()), Speed::measure);
    archive.executable(BARE_FILE, Speed::encode(speed).as_bytes());

    for library in &libraries() {
        for (end, _) in library.match_indices('/').skip(1) {
            archive.folder(&library[1..end]);
        }
        archive.executable(&library[1..], &read(library)?);
    }
    if with_drivers {
        add_drivers(&mut archive)?;
    }
    std::fs::write(path, archive.finish()).map_err(context(path.display()))
}

/// The libraries of this process and its dynamic linker, under the names by which they were opened.
/// `/proc/self/maps` has the targets of those links, which the guest's linker would not look for.
fn libraries() -> Vec<String> {
    unsafe extern "C" fn add(
        object: *mut libc::dl_phdr_info,
        _: usize,
        list: *mut c_void,
    ) -> c_int {
        // SAFETY: the C library passes an object with a name, and the list that it was given.
        let (name, list) =
            unsafe { (CStr::from_ptr((*object).dlpi_name), &mut *list.cast::<Vec<String>>()) };
        list.push(name.to_string_lossy().into_owned());
        0
    }
    let mut list: Vec<String> = Vec::new();
    // SAFETY: the list lives until the call returns.
    unsafe { libc::dl_iterate_phdr(Some(add), (&raw mut list).cast()) };
    // The program itself and the vDSO have no path.
    list.retain(|name| name.starts_with('/'));
    list
}

fn add_drivers(archive: &mut Archive) -> Result<()> {
    let directory = format!("/lib/modules/{}", read_text("/proc/sys/kernel/osrelease")?);
    let dependencies = read_text(&format!("{directory}/modules.dep"))?;
    let built_in = read_text(&format!("{directory}/modules.builtin"))?;
    for (index, module) in load_order(&dependencies, &built_in)?.into_iter().enumerate() {
        let path = format!("{directory}/{module}");
        let content = decompress(&path, &read(&path)?).map_err(context(&path))?;
        archive
            .executable(&format!("{MODULE_DIR}/{index:02}-{}.ko", module_name(module)), &content);
    }
    Ok(())
}

/// Not every kernel can decompress its own modules: that of RHEL 9 leaves it to `modprobe`.
fn decompress(path: &str, mut stored: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut plain = Vec::new();
    match path.rsplit('.').next() {
        Some("gz") => flate2::read::GzDecoder::new(stored).read_to_end(&mut plain),
        Some("xz") => lzma_rust2::XzReader::new(stored, true).read_to_end(&mut plain),
        Some("zst") => zstd::Decoder::new(stored)?.read_to_end(&mut plain),
        _ => stored.read_to_end(&mut plain),
    }?;
    Ok(plain)
}

fn read(path: &str) -> Result<Vec<u8>> {
    std::fs::read(path).map_err(context(path))
}

fn module_name(path: &str) -> &str {
    let file = path.rsplit('/').next().unwrap_or(path);
    file.split('.').next().unwrap_or(file)
}

/// The modules of the drivers, each after its dependencies. `modules.dep` lists all dependencies of
/// a module in the reverse of that order.
fn load_order<'a>(dependencies: &'a str, built_in: &str) -> Result<Vec<&'a str>> {
    let mut order = Vec::new();
    for driver in DRIVERS {
        let is_driver = |path: &str| module_name(path) == driver;
        if built_in.lines().any(is_driver) {
            continue;
        }
        let mut entries = dependencies.lines().filter_map(|line| line.split_once(':'));
        let Some((module, needed)) = entries.find(|(module, _)| is_driver(module)) else {
            return Err(format!("the node's kernel has no {driver} driver"));
        };
        for path in needed.split_whitespace().rev().chain([module]) {
            if !order.contains(&path) {
                order.push(path);
            }
        }
    }
    Ok(order)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modules_are_decompressed() {
        // From `printf module | xz --check=crc32 --lzma2=dict=1MiB`, as the kernel's build runs it.
        let xz =
            b"\xfd\x37\x7a\x58\x5a\x00\x00\x01\x69\x22\xde\x36\x02\x00\x21\x01\x10\x00\x00\x00\
            \xa8\x70\x8e\x86\x01\x00\x05\x6d\x6f\x64\x75\x6c\x65\x00\x00\x00\x28\x26\x24\x0c\
            \x00\x01\x1a\x06\xc5\xea\xc8\x79\x90\x42\x99\x0d\x01\x00\x00\x00\x00\x01\x59\x5a";
        let mut gz = Vec::new();
        let mut encoder = flate2::read::GzEncoder::new(&b"module"[..], flate2::Compression::fast());
        encoder.read_to_end(&mut gz).unwrap();
        let zst = zstd::encode_all(&b"module"[..], 1).unwrap();
        let files: [(_, &[u8]); 4] =
            [("a.ko", b"module"), ("a.ko.xz", xz), ("a.ko.gz", &gz), ("a.ko.zst", &zst)];
        for (path, stored) in files {
            assert_eq!(decompress(path, stored).unwrap(), b"module", "{path}");
        }
        assert!(decompress("a.ko.xz", &xz[..30]).is_err());
    }

    #[test]
    fn libraries_have_the_names_that_the_linker_looks_for() {
        let libraries = libraries();
        assert!(
            libraries.iter().any(|path| path == "/lib64/ld-linux-x86-64.so.2"),
            "{libraries:?}"
        );
        assert!(libraries.iter().any(|path| path.ends_with("/libgcc_s.so.1")), "{libraries:?}");
    }

    #[test]
    fn modules_follow_their_dependencies() {
        let dependencies = "a/virtio_blk_other.ko:\na/virtio_blk.ko.xz: ring.ko\n\
                            b/virtio_net.ko.zst: net_failover.ko failover.ko ring.ko";
        assert_eq!(
            load_order(dependencies, "c/virtio_pci.ko").unwrap().join(" "),
            "ring.ko a/virtio_blk.ko.xz failover.ko net_failover.ko b/virtio_net.ko.zst"
        );
        assert!(load_order(dependencies, "").unwrap_err().contains("no virtio_pci driver"));
    }
}
