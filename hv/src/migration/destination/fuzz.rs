//! Fuzzes what a peer sends: the framing, each payload, and the writes to memory and disks.

use std::io::Write;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use super::super::comparison::Request;
use super::super::link::Link;
use super::super::wire::{self, Extent, Hello, Join, MessageKind, PageRun, TransferTotals};
use super::compare::BaseReader;
use super::disks::DestinationDisks;
use super::inbox::{Buffers, Inbox};
use crate::memory::{self, PAGE_BYTES};
use crate::migratable::MigratableDisk;
use crate::state::{self, MachineState, kind};
use crate::virtio::blk::Volume;

const DISK_BYTES: u64 = 256 << 10;

fn seeds() -> Vec<Vec<u8>> {
    let sent = TransferTotals { pages: 3, disk_bytes: 1536 };
    let sections = vec![state::section(kind::VM, 0, 1, |out| out.u64(7))];
    let image = state::encode(&MachineState { sections }).unwrap();
    let runs = [
        PageRun { start: 0, pages: 2, zero: true },
        PageRun { start: 8192, pages: 1, zero: false },
    ];
    let data = Extent { disk: 0, offset: 512, bytes: 512, zero: false };
    let extents = [data, Extent { bytes: 1024, zero: true, ..data }];
    let blocks = [wire::encode_extents(&extents), vec![7; 512]].concat();
    let packed = [vec![MessageKind::Disk as u8, 0], zstd::bulk::compress(&blocks, 1).unwrap()];
    let compare =
        Request { key: [1; 32], disk: 0, end: 1024, extents: vec![data], digests: vec![[2; 16]] };
    let messages = [
        (MessageKind::Compare, compare.encode()),
        (MessageKind::Compressed, packed.concat()),
        (MessageKind::Hello, wire::tests::hello().encode()),
        (
            MessageKind::Join,
            Join { migration_id: "m".into(), token: "t".into(), index: 1 }.encode(),
        ),
        (MessageKind::Welcome, wire::encode_welcome(&[true])),
        (MessageKind::Pages, [wire::encode_runs(&runs), vec![7; PAGE_BYTES as usize]].concat()),
        (MessageKind::Pages, wire::encode_runs(&runs[..1])),
        (MessageKind::Disk, blocks),
        (MessageKind::Round, wire::encode_round(1, sent)),
        (MessageKind::State, [&sent.encode()[..], &image].concat()),
        (MessageKind::Abort, wire::encode_reason("cancelled")),
    ];
    let frame =
        |(kind, payload): (_, Vec<u8>)| [&wire::header(kind, payload.len())[..], &payload].concat();
    messages.map(frame).into()
}

/// Receives messages until one is refused or the stream ends.
fn receive(link: &mut Link, inbox: &Inbox) -> Option<!> {
    let (own, mut buffer) = (wire::tests::hello().shape, Buffers::default());
    loop {
        let message = link.receive(Duration::from_secs(10)).ok()?;
        let payload = &message.payload;
        match message.kind {
            MessageKind::Compare => {
                BaseReader::default()
                    .compare(&inbox.disks, &Request::decode(payload).ok()?)
                    .ok()?;
            }
            kind if kind.has_data() => {
                inbox.receive_data(link, &message, &mut buffer).ok()?;
            }
            MessageKind::Hello => own.accepts(&Hello::decode(payload).ok()?.shape).ok()?,
            MessageKind::Join => drop(Join::decode(payload).ok()?),
            MessageKind::Welcome => drop(wire::decode_welcome(payload, 1).ok()?),
            MessageKind::Round => {
                inbox.wait_for_total(wire::decode_round(payload).ok()?.1, true, false).ok()?;
            }
            MessageKind::State => {
                drop(state::decode(TransferTotals::decode(payload).ok()?.1).ok()?)
            }
            _ => assert!(!wire::decode_reason(payload).ok()?.contains(char::is_control)),
        }
    }
}

#[test]
fn fuzz_migration_stream() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(DISK_BYTES).unwrap();
    let volume = Arc::new(Volume::open(file.path(), false).unwrap());
    let disk = [MigratableDisk { volume, serial: "s".into(), shared: false, zeroed: false }];
    drover_fuzz::run("migration_stream", seeds(), |input| {
        // An input fits in the socket's buffer.
        let mut source = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        source.write_all(input).unwrap();
        source.shutdown(Shutdown::Write).unwrap();
        let (stream, _) = listener.accept().unwrap();
        // Otherwise connections in TIME_WAIT would use up the ports.
        rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).unwrap();
        let (disks, _) = DestinationDisks::prepare(&disk, &["s".into()]).unwrap();
        let inbox = Inbox::new(memory::create(1 << 20).unwrap(), disks).unwrap();
        receive(&mut Link::new(stream).unwrap(), &inbox);
        assert_eq!(file.as_file().metadata().unwrap().len(), DISK_BYTES);
    });
}
