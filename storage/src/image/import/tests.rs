//! Imports files that were written by each format's own tool.

use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::process::Command;

use super::*;
use crate::image::Digester;
use crate::pool::{self, Contents, ImageId};

const MIB: usize = 1 << 20;

/// A directory with the raw disk `d`, and a pool.
struct Fixture {
    dir: tempfile::TempDir,
    pool: Arc<dyn Pool>,
    disk: Vec<u8>,
}

impl Fixture {
    fn new() -> Self {
        Self::with_pool(|_| {})
    }

    fn with_pool(prepare: impl FnOnce(&Path)) -> Self {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        // An MBR whose partition ends with the disk, and data that does not compress.
        let mut disk = vec![0; 4 * MIB];
        disk[446..461].copy_from_slice(&[0x80, 0, 0, 0, 0x83, 0, 0, 0, 0, 8, 0, 0, 0, 0x18, 0]);
        disk[510..512].copy_from_slice(&[0x55, 0xaa]);
        blake3::Hasher::new().finalize_xof().fill(&mut disk[MIB..MIB + 300_000]);
        disk[4 * MIB - 1] = 1;
        fs::write(dir.path().join("d"), &disk).unwrap();
        for name in ["pool", "spool"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        prepare(&dir.path().join("pool"));
        let spec = format!("dir:{}/pool", dir.path().display()).parse().unwrap();
        Self { pool: pool::open(&spec, "a").unwrap(), dir, disk }
    }

    /// Runs a script in a new directory with `d`, and returns the file `f` that it writes. `to
    /// FORMAT [OPTIONS]` converts `d` to `f`.
    fn make(&self, script: &str) -> Vec<u8> {
        let dir = tempfile::tempdir_in(self.dir.path()).unwrap();
        let script = format!(
            "cp --sparse=always ../d d; to() {{ qemu-img convert -f raw -O \"$@\" d f; }}; {script}"
        );
        let output = Command::new("sh").args(["-ec", &script]).current_dir(&dir).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        fs::read(dir.path().join("f")).unwrap()
    }

    fn options(&self) -> ImportOptions {
        ImportOptions { spool: self.dir.path().join("spool"), ..ImportOptions::default() }
    }

    fn import(&self, mut file: &[u8], options: &ImportOptions) -> Result<ImportedImage> {
        import(&self.pool, &mut file, options, &AtomicBool::new(false))
    }

    fn id(&self) -> ImageId {
        let mut digester = Digester::new(self.disk.len() as u64);
        digester.data(&self.disk);
        digester.finish()
    }

    fn assert_imports(&self, scripts: &[&str]) {
        for script in scripts {
            let file = self.make(script);
            let options = ImportOptions { file_bytes: Some(file.len() as u64), ..self.options() };
            let image = self.import(&file, &options).unwrap_or_else(|e| panic!("{script}: {e}"));
            assert_eq!((image.info.id, image.is_iso), (self.id(), false), "{script}");
            assert_eq!(self.pool.open_image(self.id()).unwrap().verify().unwrap(), self.id());
            assert!(image.info.allocated_bytes.unwrap() < MIB as u64, "{script}: {image:?}");
            self.pool.delete_image(self.id()).unwrap();
        }
    }

    #[track_caller]
    fn assert_refuses(&self, file: &[u8], options: &ImportOptions, cause: &str) {
        let error = self.import(file, options).expect_err(cause).to_string();
        assert!(error.contains(cause), "{cause}: {error}");
        self.assert_clean();
    }

    fn assert_clean(&self) {
        assert_eq!(self.pool.list().unwrap(), Contents::default());
        assert_eq!(fs::read_dir(self.options().spool).unwrap().count(), 0);
    }
}

#[test]
fn the_image_is_the_same_in_every_wrapper() {
    Fixture::new().assert_imports(&[
        "cp d f",
        "gzip -1 <d >f",
        "xz -0 <d >f",
        "xz -0 -T2 --block-size=1MiB <d >f",
        "zstd <d >f",
        "bzip2 -1 <d >f",
        "split -b 1500K d x; for x in x??; do gzip -1 <$x; done >f",
        "split -b 1500K d x; for x in x??; do xz -0 <$x; head -c 8 /dev/zero; done >f",
        "split -b 1500K d x; for x in x??; do bzip2 -1 <$x; done >f",
        "gzip -1 <d >f; head -c 300K /dev/zero >>f; echo '{}FWx0' >>f",
        "bzip2 -1 <d >f; echo signature >>f",
        "pzstd <d >f",
        "mkdir a; mv d a/disk.raw; echo hello >a/README; tar cf f ./a",
        "tar --format=oldgnu -Sczf f d",
        "n=$(printf %0150d 1); mv d $n; tar --format=pax -cf - $n | xz -0 >f",
        "to qcow2; xz -0 f; mv f.xz f",
    ]);
}

#[test]
fn the_image_is_the_same_in_every_disk_format() {
    Fixture::new().assert_imports(&[
        "to qcow2 -o compat=0.10",
        "to qcow2 -c -o compression_type=zstd",
        "to qcow2 -o extended_l2=on",
        "to qcow2 -o preallocation=metadata,cluster_size=2M",
        "to vmdk",
        "to vmdk -o subformat=streamOptimized",
        "to vpc -o force_size",
        "to vpc -o force_size,subformat=fixed",
        "to vhdx",
        "to vdi",
    ]);
}

#[test]
fn an_ova_is_verified_against_its_manifest() {
    let fixture = Fixture::new();
    let ova = |manifest: &str, order: &str| {
        format!(
            "to vmdk -o subformat=streamOptimized; gzip -1 <f >a.vmdk.gz; echo '<?xml?>' >a.ovf
             {manifest} a.vmdk.gz >a.mf; tar cf f a.ovf {order}"
        )
    };
    fixture.assert_imports(&[
        &ova("sha1sum --tag", "a.vmdk.gz a.mf"),
        &ova("sha256sum --tag", "a.mf a.vmdk.gz"),
    ]);
    for order in ["a.vmdk.gz a.mf", "a.mf a.vmdk.gz"] {
        let file = fixture.make(&ova("printf 'SHA256(%s)= 00\\r\\n'", order));
        fixture.assert_refuses(&file, &fixture.options(), "SHA256 in the manifest");
    }
}

#[test]
fn one_of_several_disks_is_selected_by_name() {
    let fixture = Fixture::new();
    let file = fixture.make("qemu-img create -f vmdk a.vmdk 1M; tar cf f a.vmdk ./d");
    let member = |name: &str| ImportOptions { member: Some(name.into()), ..fixture.options() };
    let listed = "member: required, because the archive has 2 disks; accepted: \"a.vmdk\", \"d\"";
    fixture.assert_refuses(&file, &fixture.options(), listed);
    fixture.assert_refuses(&file, &member("b"), "\"b\" is not in the archive");
    fixture.assert_refuses(&fixture.disk, &member("d"), "only for a tar or OVA archive");
    assert_eq!(fixture.import(&file, &member("./d")).unwrap().info.id, fixture.id());
}

#[test]
fn the_holes_of_a_skipped_member_are_not_read() {
    Fixture::new().assert_imports(&["truncate -s 1000T holes; tar -Scf f holes d"]);
}

/// Lists a directory when it is read, and ends the stream.
struct Listing(PathBuf, Option<usize>);

impl Read for Listing {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.1.get_or_insert(fs::read_dir(&self.0)?.count());
        Ok(0)
    }
}

/// So a crash cannot leave it behind.
#[test]
fn the_temporary_file_never_has_a_name() {
    let fixture = Fixture::new();
    let (options, mut listing) = (fixture.options(), Listing(fixture.options().spool, None));
    let mut source: &mut dyn Read = &mut fixture.disk.as_slice().chain(&mut listing);
    import(&fixture.pool, &mut source, &options, &AtomicBool::new(false)).unwrap();
    assert_eq!(listing.1, Some(0));
}

#[test]
fn a_windows_iso_is_recognised_by_its_publisher() {
    let fixture = Fixture::new();
    for (publisher, is_windows) in [("MICROSOFT CORPORATION", true), ("DEBIAN", false)] {
        let mut cd = vec![0; MIB];
        cd[32768..][..6].copy_from_slice(b"\x01CD001");
        cd[32768 + 318..][..publisher.len()].copy_from_slice(publisher.as_bytes());
        assert_eq!(fixture.import(&cd, &fixture.options()).unwrap().is_windows_iso, is_windows);
    }
}

#[test]
fn a_cd_without_a_partition_table_is_an_iso() {
    let fixture = Fixture::new();
    for descriptor in [b"\x01CD001", b"\0BEA01"] {
        let mut cd = vec![0; MIB];
        cd[32768..][..6].copy_from_slice(descriptor);
        for format in [ImportFormat::Detect, ImportFormat::Declared(ImageFormat::Raw)] {
            let options = ImportOptions { format, ..fixture.options() };
            assert!(fixture.import(&cd, &options).unwrap().is_iso);
        }
    }
}

#[test]
fn truncated_and_corrupt_files_are_refused() {
    let fixture = Fixture::new();
    for (script, cause) in [
        ("cp d f", "a truncated disk"),
        ("gzip -1 <d >f", "gzip file: it is truncated"),
        ("xz -0 <d >f", "xz file: it is truncated"),
        ("xz -0 -T2 --block-size=1MiB <d >f", "xz file: it is truncated"),
        ("zstd <d >f", "zstd file: it is truncated"),
        ("bzip2 -1 <d >f", "bzip2 file: it is truncated"),
        ("tar cf f d", "truncated within \"d\""),
        ("tar -Scf f d", "truncated within \"d\""),
        ("to qcow2", "the file is truncated"),
        ("to qcow2 -o extended_l2=on", "a damaged qcow2 file"),
        ("to vmdk", "a damaged VMDK file"),
        ("to vmdk -o subformat=streamOptimized", "a damaged VMDK file"),
        ("to vpc", "a damaged VHD file"),
        ("to vhdx", "a damaged VHDX file"),
        ("to vdi", "VDI file: it is truncated"),
    ] {
        let file = fixture.make(script);
        fixture.assert_refuses(&file[..file.len() * 2 / 3 / 512 * 512], &fixture.options(), cause);
    }
    for (script, cause) in [
        ("gzip -1 <d >f", "a damaged gzip file"),
        ("tar cf - d | xz -0 >f", "a damaged xz file"),
        ("zstd <d >f", "a damaged zstd file"),
        ("bzip2 -1 <d >f", "a damaged bzip2 file"),
        ("to vmdk -o subformat=streamOptimized", "VMDK file: the disk cannot be read"),
    ] {
        let mut file = fixture.make(script);
        file[200_000] ^= 0x55;
        fixture.assert_refuses(&file, &fixture.options(), cause);
    }
}

#[test]
fn files_that_are_no_standalone_disk_are_refused() {
    let fixture = Fixture::new();
    for (script, cause) in [
        ("qemu-img create -f qcow2 -b $PWD/../d -F raw f", "with the backing file"),
        ("qemu-img create -f qcow2 -o data_file=x,extended_l2=on f 1M", "external data file"),
        ("to vmdk; mv f p; qemu-img create -f vmdk -b p -F vmdk f", "with the backing file \"p\""),
        ("to vmdk -o subformat=monolithicFlat", "whose data is in separate files"),
        (
            "to vmdk; dd if=/dev/zero of=f bs=1 seek=12 count=8 conv=notrunc",
            "refers to other files",
        ),
        ("to vpc; printf '\\4' | dd of=f bs=1 seek=63 conv=notrunc", "a differencing VHD"),
        ("tar -P --transform=s,^,../, -cf f d", "an unsafe path: \"../d\""),
        ("tar -Pcf f $PWD/d", "an unsafe path"),
        ("ln -s ../d a.raw; tar cf f d a.raw", "a link or special file: \"a.raw\""),
        ("ln d a.raw; tar cf f d a.raw", "a link or special file"),
        ("tar --format=pax -Scf f d", "a sparse file in pax format"),
        ("echo text >a; tar cf f a", "an archive without a disk"),
        ("seq 1100 | xargs touch; tar cf f [0-9]*", "more than 1024 members"),
        ("echo '<value/>' >ova.xml; tar --format=v7 -cf f ova.xml d", "an XVA"),
        ("echo '<value/>' >ova.xml; tar --format=pax -cf - ova.xml d | zstd >f", "vdi-export"),
        ("gzip -1 <d >f; printf '\\037' >>f", "it is truncated"),
        ("echo '<html>' | gzip >f", "a web page"),
        ("head -c 1100000 d | tail -c 1000 >f", "not a disk image"),
        (": | gzip >f", "file: empty"),
        ("zstd <d | zstd | zstd | zstd >f", "too deeply nested"),
    ] {
        fixture.assert_refuses(&fixture.make(script), &fixture.options(), cause);
    }
}

/// Repeats a block forever.
struct Endless(io::Cursor<Vec<u8>>);

impl Read for Endless {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.set_position(self.0.position() % self.0.get_ref().len() as u64);
        self.0.read(buffer)
    }
}

impl ImportSource for Endless {}

#[test]
fn decompression_bombs_stop_at_the_limit() {
    let fixture = Fixture::new();
    let limits = ImageLimits { bytes_max: 2 * MIB as u64, ..ImageLimits::default() };
    let options = ImportOptions { limits, ..fixture.options() };
    let cause = "size_bytes_max: the disk is larger than 2097152 bytes";
    for script in ["to qcow2", "to vmdk", "truncate -s 1T d; tar -Scf f d"] {
        fixture.assert_refuses(&fixture.make(script), &options, cause);
    }
    let zeros = fixture.make("head -c 8M /dev/zero | zstd >f");
    // The endless zeros are a disk, the content of a VMDK, and the padding of an archive.
    for start in ["head -c 512 d", "printf KDMV", "echo text >a; tar cf - a"] {
        let start = fixture.make(&format!("{{ {start}; }} | zstd >f"));
        let mut bomb = start.as_slice().chain(Endless(io::Cursor::new(zeros.clone())));
        let mut bomb: &mut dyn Read = &mut bomb;
        let error =
            import(&fixture.pool, &mut bomb, &options, &AtomicBool::new(false)).unwrap_err();
        assert!(error.to_string().starts_with(cause), "{error}");
        fixture.assert_clean();
    }
}

#[test]
fn the_headers_of_an_archive_are_bounded() {
    let fixture = Fixture::new();
    // A long name that claims 8 GiB, with the header's checksum adjusted.
    let mut file = fixture.make("n=$(printf %0150d 1); mv d $n; tar --format=gnu -cf f $n");
    file[124..135].fill(b'7');
    file[148..156].fill(b' ');
    let sum: u32 = file[..512].iter().map(|byte| u32::from(*byte)).sum();
    file[148..154].copy_from_slice(format!("{sum:06o}").as_bytes());
    fixture.assert_refuses(&file, &fixture.options(), "headers exceed 4 MiB");
}

/// A file system of 8 MiB in this thread's own mount namespace.
#[test]
#[ignore = "needs root"]
fn a_full_pool_or_temporary_directory_ends_the_import() {
    let fixture = Fixture::with_pool(|pool| mount_tmpfs(pool, c"size=8M"));
    let pool = fixture.dir.path().join("pool");
    let data = fixture.make("yes | head -c 16M >>d; zstd <d >f");
    fixture.assert_refuses(&data, &fixture.options(), "is out of space");
    let zeros = fixture.make("truncate -s 100M d; zstd <d >f");
    fixture.assert_refuses(
        &zeros,
        &fixture.options(),
        "decompresses to more than the pool's 8 MiB",
    );
    let options = ImportOptions { spool: pool.clone(), ..fixture.options() };
    fixture.assert_refuses(&data, &options, "not enough temporary space");
    rustix::mount::unmount(&pool, rustix::mount::UnmountFlags::DETACH).unwrap();
}

#[test]
fn a_wrong_length_or_checksum_is_refused() {
    let fixture = Fixture::new();
    let (sha256, sha512) = (Some([0; 32].into()), Some([0; 64].into()));
    for (file, format) in [
        (fixture.disk.clone(), ImportFormat::Declared(ImageFormat::Raw)),
        (fixture.make("tar czf f d"), ImportFormat::Detect),
    ] {
        let bytes = file.len() as u64;
        for (file_bytes, checksums, cause) in [
            (bytes + 512, Checksums::default(), "the file is truncated"),
            (bytes, Checksums { sha256, sha512: None }, "sha256: expected 0000"),
            (bytes, Checksums { sha256: None, sha512 }, "sha512: expected 0000"),
        ] {
            let file_bytes = Some(file_bytes);
            let options = ImportOptions { format, file_bytes, checksums, ..fixture.options() };
            fixture.assert_refuses(&file, &options, cause);
        }
        let options = ImportOptions { format, file_bytes: Some(bytes), ..fixture.options() };
        fixture.assert_refuses(&[&file[..], &[0]].concat(), &options, "exactly the announced size");
    }
}

#[test]
fn a_declared_format_is_never_overridden() {
    let fixture = Fixture::new();
    let declared =
        |format| ImportOptions { format: ImportFormat::Declared(format), ..fixture.options() };
    for (script, remedy) in [
        ("to qcow2", "--format qcow2"),
        ("to qcow", "-f qcow "),
        ("to parallels", "-f parallels "),
        ("to qed", "-f qed "),
        ("to vmdk", "without --format"),
        ("xz -0 <d >f", "without --format"),
    ] {
        fixture.assert_refuses(&fixture.make(script), &declared(ImageFormat::Raw), remedy);
    }
    fixture.assert_refuses(&fixture.disk, &declared(ImageFormat::Qcow2), "--format raw");
    let vhd = fixture.make("to vpc -o force_size,subformat=fixed");
    assert_eq!(
        fixture.import(&vhd, &declared(ImageFormat::Raw)).unwrap().info.bytes,
        vhd.len() as u64
    );
}

#[test]
fn a_cancelled_import_leaves_nothing() {
    let fixture = Fixture::new();
    let result =
        import(&fixture.pool, &mut &fixture.disk[..], &fixture.options(), &AtomicBool::new(true));
    std::assert_matches!(result, Err(PoolError::Cancelled));
    fixture.assert_clean();
}

#[test]
#[ignore = "needs root"]
fn a_tenants_import_leaves_as_much_temporary_space_as_it_takes() {
    let fixture = Fixture::new();
    let (for_staff, spool) = (fixture.options(), fixture.options().spool);
    mount_tmpfs(&spool, c"size=100M");
    let for_tenant = ImportOptions { shares_spool: true, ..fixture.options() };
    let large = fixture.make("yes | head -c 40M >>d; to qcow2");
    fixture.assert_refuses(&large, &for_tenant, "not enough temporary space");
    fixture.import(&fixture.make("to qcow2"), &for_tenant).unwrap();
    fixture.import(&large, &for_staff).unwrap();
    rustix::mount::unmount(&spool, rustix::mount::UnmountFlags::DETACH).unwrap();
}

/// Mounts a filesystem that only this thread sees.
fn mount_tmpfs(dir: &Path, options: &std::ffi::CStr) {
    // SAFETY: the file descriptor table is not unshared.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }.unwrap();
    let private =
        rustix::mount::MountPropagationFlags::PRIVATE | rustix::mount::MountPropagationFlags::REC;
    rustix::mount::mount_change("/", private).unwrap();
    let flags = rustix::mount::MountFlags::empty();
    rustix::mount::mount("tmpfs", dir, "tmpfs", flags, options).unwrap();
}
