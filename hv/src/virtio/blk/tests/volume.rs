//! Tests of volumes: which can be opened, their lock, and operations that the host does not
//! support.

use super::*;

/// Two VMMs would destroy a volume that both write. The second one is refused while the first has
/// it open.
#[test]
fn a_volume_is_locked_while_it_is_open() {
    let file = file(2);
    for (first, second) in [(false, false), (true, true), (false, true), (true, false)] {
        let held = Volume::open(file.path(), first).unwrap();
        let error = Volume::open(file.path(), second).unwrap_err();
        assert!(matches!(error, VolumeError::Busy { .. }), "{error}");
        let expected = format!(
            "{}: is in use: locked by another VMM or disk, or mounted",
            file.path().display()
        );
        assert_eq!(error.to_string(), expected);
        drop(held);
    }
    // Dropping the device releases the lock too, with each backend.
    for which in backends() {
        let mut bench = Bench::new(which);
        bench.read(0, 1);
        let Bench { driver, file } = bench;
        drop(driver);
        Volume::open(file.path(), false).unwrap();
    }
}

#[test]
fn volumes_are_files_or_devices_of_whole_sectors() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    std::fs::write(path("odd"), [0; 513]).unwrap();
    std::fs::write(path("empty"), []).unwrap();
    let refused = |path: &Path| {
        let error = Volume::open(path, true).unwrap_err();
        (error.to_string().replace(&path.display().to_string(), "it"), error.accepted())
    };
    let (text, accepted) = refused(&path("odd"));
    assert_eq!(text, "it: has 513 bytes");
    assert_eq!(accepted, "a multiple of 512 bytes, at least 512");
    assert_eq!(refused(&path("empty")).0, "it: has 0 bytes");
    assert_eq!(refused(directory.path()).0, "it: is neither a regular file nor a block device");
    assert_eq!(
        refused(Path::new("/dev/null")).0,
        "it: is neither a regular file nor a block device"
    );
    assert!(refused(&path("none")).0.contains("No such file"));
}

/// Opens a loop device with 4,096-byte sectors on the file. `None` without root.
fn with_4k_sectors(file: &NamedTempFile) -> Option<Arc<Volume>> {
    let losetup = || std::process::Command::new("losetup");
    let attached =
        losetup().args(["--find", "--show", "--sector-size=4096"]).arg(file.path()).output();
    let device =
        String::from_utf8(attached.ok().filter(|out| out.status.success())?.stdout).unwrap();
    let volume = Volume::open(Path::new(device.trim()), false);
    // The kernel detaches the device when the volume is closed.
    assert!(losetup().args(["--detach", device.trim()]).status().unwrap().success());
    Some(Arc::new(volume.unwrap()))
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_4k_device_serves_512_byte_sectors() {
    use crate::virtio::VirtioDevice;

    let file = file(SECTORS);
    let Some(volume) = with_4k_sectors(&file) else {
        return drover_test_skip::skip(drover_test_skip::Requirement::LoopDevices);
    };
    let memory = memory::create(MEMORY_BYTES).unwrap();
    let mut blk = Blk::new(Arc::clone(&volume), "", 1, memory).unwrap();
    assert_eq!(blk.config()[20..24], 512u32.to_le_bytes());
    blk.expose_host_sector_size();
    assert_eq!(blk.config()[20..24], 4096u32.to_le_bytes());

    for (first, count) in (0..9).flat_map(|first| [1, 7, 8, 9, 23].map(|count| (first, count))) {
        let range = first * 512..(first + count) * 512;
        let span = Span { offset: range.start as u64, bytes: range.len() as u64, unmap: false };
        let (mut expected, mut found) = (contents(SECTORS), vec![0; SECTORS * 512]);
        volume.write_at(&expected, 0).unwrap();
        volume.discard(span).unwrap();
        volume.write_at(&expected[range.clone()], span.offset).unwrap();
        volume.zero(span).unwrap();
        volume.flush().unwrap();
        volume.read_at(&mut found, 0).unwrap();
        expected[range].fill(0);
        assert!(found == expected && std::fs::read(file.path()).unwrap() == expected, "{span:?}");
    }
}

/// Zeros are written when the host has no faster way to zero a range.
#[test]
fn zeros_can_be_written() {
    let file = file(400);
    let volume = open(&file, false);
    volume.write_zeros(Span { offset: 512, bytes: 300 * 512, unmap: false }).unwrap();
    let mut expected = contents(400);
    expected[512..301 * 512].fill(0);
    assert_eq!(std::fs::read(file.path()).unwrap(), expected);
}

/// Reads past the end of a volume that has shrunk fail, and do not return old content of memory.
#[test]
fn reads_of_a_shrunk_volume_fail() {
    for which in backends() {
        let mut bench = Bench::new(which);
        bench.file.as_file().set_len(3 * 512).unwrap();
        let read = |sector, room| TestRequest { kind: IN, sector, room, ..TestRequest::default() };
        assert_eq!(bench.ask(read(10, 512)), (IOERR, 0), "{which:?}");
        assert_eq!(bench.ask(read(2, 1024)), (IOERR, 0), "cut in the middle, {which:?}");
        assert_eq!(bench.ask(read(2, 512)), (OK, 513));
    }
}

/// When the kernel refuses an io_uring (here because of its size), the thread backend is used.
#[test]
fn the_thread_backend_replaces_a_refused_io_uring() {
    let jobs_max = 1 << 20;
    let volume = open(&file(1), false);
    assert!(UringBackend::new(&volume, jobs_max).is_err());
    let mut bench =
        Bench::with(file(SECTORS), false, |volume| backend::best(volume, jobs_max).unwrap());
    assert_eq!(bench.read(4, 4), contents(8)[4 * 512..]);
}
