//! Sources in image formats, and the files that they may refer to.

use std::{
    io::{BufRead, BufReader, Read, Seek, SeekFrom},
    process::{Command, Stdio},
};

use super::*;

const SIZE: usize = 6 * MIB;

/// A directory with `disk.raw`, which has data, a hole and data.
struct Fixture {
    dir: tempfile::TempDir,
    content: Vec<u8>,
}

impl Fixture {
    fn new() -> Self {
        let (dir, mut content) = (tempfile::tempdir().unwrap(), vec![0; SIZE]);
        let rng = &mut SmallRng::seed_from_u64(2);
        content[..70_000].copy_from_slice(&noise(rng, 70_000));
        content[SIZE - 5000..].copy_from_slice(&noise(rng, 5000));
        std::fs::write(dir.path().join("disk.raw"), &content).unwrap();
        Self { dir, content }
    }

    fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().unwrap());
        command.args(words).current_dir(self.dir.path());
        command
    }

    fn run(&self, line: &str) {
        let output = self.command(line).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    }

    fn source(&self, name: &str, format: FileFormat) -> Source {
        file_source(&self.dir.path().join(name), format)
    }

    /// Packs a file into an OVA, whose first member follows its header of 512 bytes.
    fn member(&self, name: &str) -> Source {
        self.run(&format!("tar --format=ustar -cf {name}.ova {name} disk.raw"));
        let length = self.dir.path().join(name).metadata().unwrap().len();
        let archive = Container::new(self.dir.path().join(format!("{name}.ova")));
        Source::new(Location::Member { archive, offset: 512, length }, None)
    }
}

#[track_caller]
fn assert_refused(source: &Source, words: &str) {
    let error = source.open().unwrap_err().to_string();
    assert!(error.starts_with(&source.to_string()) && error.contains(words), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn images_and_members_of_archives_are_copied_and_inspected() {
    let fixture = Fixture::new();
    fixture.run("qemu-img convert -c -O qcow2 disk.raw disk.qcow2");
    fixture.run("qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw disk.vmdk");
    fixture.run("qemu-img convert -O vdi disk.raw disk.vdi");
    fixture.run("cp disk.raw disk.img");
    for source in [
        fixture.source("disk.raw", FileFormat::Raw),
        fixture.source("disk.qcow2", FileFormat::Qcow2),
        fixture.source("disk.vmdk", FileFormat::Vmdk),
        fixture.source("disk.vdi", FileFormat::Vdi),
        fixture.member("disk.vmdk"),
        fixture.member("disk.img"),
    ] {
        let (node, cluster) = FakeNode::start(0);
        node.0.lock().volume = vec![9; SIZE + MIB];
        let report = pass(&cluster, &source, Pass::Final).await.unwrap();
        assert!(node.has(&fixture.content), "{source}");
        if source.format.is_some_and(|format| format != FileFormat::Raw) {
            assert_eq!(report.read_bytes, 2 << 20, "{source}");
        }

        let (mut disk, mut bytes) = (source.open().unwrap(), vec![0; 66_000]);
        disk.read_at(511, &mut bytes).unwrap();
        assert!(bytes == fixture.content[511..66_511], "{source}");
        assert!(disk.read_at(disk.size() - 1, &mut [0; 2]).is_err());
        disk.seek(SeekFrom::End(-3)).unwrap();
        assert_eq!(disk.read_to_end(&mut bytes).unwrap(), 3);
        assert_eq!(bytes[66_000..], fixture.content[SIZE - 3..]);
    }
}

/// `qemu-io` holds the image's locks and unwritten metadata, as a guest's QEMU does.
#[tokio::test(flavor = "multi_thread")]
async fn an_image_in_use_is_copied_and_the_final_pass_finds_its_last_writes() {
    use std::io::Write;
    let mut fixture = Fixture::new();
    fixture.run("qemu-img convert -O qcow2 disk.raw disk.qcow2");
    let mut guest = fixture.command("qemu-io -f qcow2 -t writeback disk.qcow2");
    let mut guest = guest.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut commands = guest.stdin.take().unwrap();
    let mut output = BufReader::new(guest.stdout.take().unwrap()).lines();
    writeln!(commands, "write -P 7 2M 64k").unwrap();
    assert!(output.next().unwrap().unwrap().contains("wrote 65536"));

    let (node, cluster) = FakeNode::start(SIZE);
    let source = fixture.source("disk.qcow2", FileFormat::Qcow2);
    pass(&cluster, &source, Pass::Live).await.unwrap();
    writeln!(commands, "write -P 8 3M 4k").unwrap();
    drop(commands);
    assert!(guest.wait().unwrap().success());

    let report = pass(&cluster, &source, Pass::Final).await.unwrap();
    fixture.content[2 * MIB..][..64 << 10].fill(7);
    fixture.content[3 * MIB..][..BLOCK].fill(8);
    assert!(node.has(&fixture.content));
    assert!(report.changed_bytes <= 68 << 10, "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_on_an_nbd_server_that_accepts_one_client_is_copied() {
    let fixture = Fixture::new();
    let socket = fixture.dir.path().join("nbd").display().to_string();
    // With `--fork`, the command returns once the server listens. It exits with its last client.
    let line = format!("qemu-nbd --fork --read-only --format=raw --socket={socket} disk.raw");
    assert!(fixture.command(&line).status().unwrap().success());
    let (node, cluster) = FakeNode::start(SIZE);
    let source = Source::new(Location::Url(format!("nbd+unix:///?socket={socket}")), None);
    pass(&cluster, &source, Pass::Final).await.unwrap();
    assert!(node.has(&fixture.content));
}

#[test]
fn only_permitted_backing_files_are_read() {
    let fixture = Fixture::new();
    fixture.run("mkdir vm");
    fixture.run("qemu-img create -f qcow2 -F raw -b disk.raw base.qcow2");
    fixture.run("qemu-img create -f qcow2 -F qcow2 -b ../base.qcow2 vm/top.qcow2");
    let permitting = |names: &[&str]| Source {
        permitted: names.iter().map(|name| fixture.dir.path().join(name)).collect(),
        ..fixture.source("vm/top.qcow2", FileFormat::Qcow2)
    };
    for names in [&["."][..], &["base.qcow2", "disk.raw"]] {
        let mut content = Vec::new();
        permitting(names).open().unwrap().read_to_end(&mut content).unwrap();
        assert!(content == fixture.content);
    }
    assert_refused(&permitting(&[]), "base.qcow2 is not among the files");
    assert_refused(&permitting(&["vm"]), "base.qcow2 is not among the files");
    assert_refused(&permitting(&["base.qcow2"]), "disk.raw is not among the files");
    let member = Source { permitted: permitting(&["."]).permitted, ..fixture.member("base.qcow2") };
    assert_refused(&member, "named by an archive's member");

    // A guest can write an image's header to its raw disk.
    let raw = fixture.source("base.qcow2", FileFormat::Raw).open().unwrap();
    assert_eq!(raw.size(), fixture.dir.path().join("base.qcow2").metadata().unwrap().len());
}

#[test]
fn a_backing_volume_must_be_in_the_disks_volume_group() {
    let fixture = Fixture::new();
    for line in
        ["mkdir vg other", "cp disk.raw dm-1", "ln -s ../dm-1 vg/base", "ln -s ../dm-1 other/base"]
    {
        fixture.run(line);
    }
    fixture.run("ln -s ../disk.raw vg/file");
    for (backing, is_permitted) in [("base", true), ("../other/base", false), ("file", false)] {
        fixture.run(&format!("qemu-img create -u -f qcow2 -F raw -b {backing} vg/top 6M"));
        let permitted = vec![fixture.dir.path().join("vg")];
        let source = Source { permitted, ..fixture.source("vg/top", FileFormat::Qcow2) };
        assert_eq!(source.open().is_ok(), is_permitted, "{backing}");
    }
}

#[test]
fn bad_sources_are_refused_by_name() {
    let fixture = Fixture::new();
    fixture.run("mkfifo pipe");
    fixture.run("gzip -1k disk.raw");
    fixture.run("qemu-img convert -O vmdk -o subformat=monolithicFlat disk.raw flat.vmdk");
    assert_refused(&fixture.source("missing", FileFormat::Raw), "No such file");
    assert_refused(&fixture.source("pipe", FileFormat::Raw), "neither a file nor a block device");
    assert_refused(&fixture.source("disk.raw", FileFormat::Qcow2), "qcow2");
    assert_refused(&fixture.source("flat.vmdk", FileFormat::Vmdk), "VMDK");
    assert_refused(&fixture.member("flat.vmdk"), "separate files; accepted: ");
    assert_refused(&fixture.member("disk.raw.gz"), "gzip file: unpack it first");
    let archive = Container::new(fixture.dir.path().join("disk.raw"));
    let beyond = Location::Member { archive, offset: 512, length: u64::MAX };
    assert_refused(&Source::new(beyond, None), "truncated");
    assert_refused(&Source::new(Location::Url("json:{}".into()), None), "unknown protocol");

    let shown = |url: &str| Source::new(Location::Url(url.into()), None).to_string();
    assert_eq!(shown("rbd:vms/web:id=admin:key=secret"), "rbd:vms/web");
    assert_eq!(shown("iscsi://admin%secret@san/target/1"), "iscsi://san/target/1");
}

#[test]
fn a_truncated_file_or_backing_file_fails_verification() {
    let fixture = Fixture::new();
    for name in ["qcow2", "vmdk", "vdi"] {
        fixture.run(&format!("qemu-img convert -f raw -O {name} disk.raw base"));
        fixture.run(&format!("qemu-img create -f qcow2 -b base -F {name} top"));
        let permitted = vec![fixture.dir.path().to_owned()];
        let sources = [
            fixture.source("base", crate::disk_copy::format_named(name).unwrap()),
            Source { permitted, ..fixture.source("top", FileFormat::Qcow2) },
        ];
        sources.iter().for_each(|source| source.verify().unwrap());
        fixture.run("truncate --size=-128K base");
        for source in sources {
            let error = source.verify().unwrap_err().to_string();
            assert!(error.contains("a damaged"), "{name}: {error}");
        }
    }
}
