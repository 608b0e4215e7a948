//! Tests of WriteVolume with a real directory pool.

use std::os::unix::fs::MetadataExt;

use drover_proto::agent::v1::write_volume_request::Message;
use drover_proto::agent::v1::{self as agent, VolumeSource};
use drover_proto::v1::{VolumeDigests, VolumeExtent, WriteVolumeRequest, WriteVolumeResponse};
use drover_storage::block_digests::{BLOCK_BYTES, DIGESTS_AHEAD_MAX, block_digests};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;
use tonic::Streaming;

use super::*;

const KEY: [u8; 32] = [5; 32];

/// The caller's end of a call.
struct Call {
    requests: mpsc::Sender<agent::WriteVolumeRequest>,
    responses: Streaming<WriteVolumeResponse>,
    size_bytes: u64,
}

fn source(n: u8) -> Message {
    Message::Volume(VolumeSource { pool: "main".into(), volume_uid: uid(n), ..Default::default() })
}

fn key(bytes: &[u8]) -> Message {
    Message::Request(WriteVolumeRequest { digest_key: bytes.to_vec().into(), ..Default::default() })
}

fn filled(offset: usize, length: usize, byte: u8) -> VolumeExtent {
    VolumeExtent { offset: offset as u64, data: vec![byte; length].into(), zero_bytes: 0 }
}

fn zeros(offset: u64, zero_bytes: u64) -> VolumeExtent {
    VolumeExtent { offset, zero_bytes, ..Default::default() }
}

async fn node_with_volume(size_bytes: u64) -> Node {
    let node = node().await;
    node.want(vec![WantedVolume { size_bytes, ..blank(1) }], vec![]).await;
    node.until_ready(1).await;
    node
}

impl Call {
    async fn start(node: &Node) -> Self {
        Self::start_with(node, [source(1), key(&KEY)]).await.unwrap()
    }

    async fn start_with(node: &Node, messages: [Message; 2]) -> Result<Self, Status> {
        let (requests, queue) = mpsc::channel(4);
        for message in messages {
            requests.send(agent::WriteVolumeRequest { message: Some(message) }).await.unwrap();
        }
        let responses = node.client().await.write_volume(ReceiverStream::new(queue)).await?;
        let mut call = Self { requests, responses: responses.into_inner(), size_bytes: 0 };
        call.size_bytes = call.receive().await?.size_bytes;
        Ok(call)
    }

    async fn receive(&mut self) -> Result<WriteVolumeResponse, Status> {
        Ok(timeout(LONG, self.responses.message()).await.unwrap()?.unwrap())
    }

    async fn send(&self, request: WriteVolumeRequest) {
        let message = Some(Message::Request(request));
        self.requests.send(agent::WriteVolumeRequest { message }).await.unwrap();
    }

    async fn write(&self, extents: Vec<VolumeExtent>) {
        self.send(WriteVolumeRequest { extents, ..Default::default() }).await;
    }

    async fn digests(&mut self) -> Vec<VolumeDigests> {
        let (mut all, mut end) = (Vec::new(), 0);
        while end < self.size_bytes {
            let Some(range) = self.receive().await.unwrap().digests else { continue };
            assert_eq!(range.offset, end);
            end += range.length_bytes;
            all.push(range);
        }
        all
    }

    async fn end(mut self) -> Result<(), Status> {
        while !self.receive().await?.finished {}
        Ok(())
    }

    async fn finish(self) -> Result<(), Status> {
        self.send(WriteVolumeRequest { finish: true, ..Default::default() }).await;
        self.end().await
    }
}

/// Each round compares, writes at random, and either finishes or drops the call.
#[tokio::test(flavor = "multi_thread")]
async fn digests_describe_the_volume_after_any_writes_and_interruptions() {
    let (node, rng) = (node_with_volume(8 << 20).await, &mut SmallRng::seed_from_u64(1));
    for round in 0..30 {
        let mut call = Call::start(&node).await;
        let (ranges, mut expected) = (call.digests().await, node.data(1));
        for range in ranges {
            let data = &expected[range.offset as usize..][..range.length_bytes as usize];
            assert!(range.digests == block_digests(&KEY, data).into_flattened(), "round {round}");
        }
        let mut offset = 0;
        loop {
            offset += BLOCK_BYTES * rng.random_range(0..700);
            let length = BLOCK_BYTES * [1, 3, 256][rng.random_range(0..3)];
            let Some(range) = expected.get_mut(offset..offset + length) else { break };
            let byte = rng.random_range(0..3);
            range.fill(byte);
            let extent = match byte {
                0 => zeros(offset as u64, length as u64),
                _ => filled(offset, length, byte),
            };
            call.write(vec![extent]).await;
            offset += length;
        }
        if rng.random() {
            call.finish().await.unwrap();
            assert!(node.data(1) == expected, "round {round}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn holes_take_one_message_and_zeros_free_space() {
    let node = node_with_volume(1 << 30).await;
    let call = Call::start(&node).await;
    call.write(vec![filled(500 * MIB, MIB, 1)]).await;
    call.finish().await.unwrap();
    let mut call = Call::start(&node).await;
    let ranges = call.digests().await;
    let lengths: Vec<_> = ranges.iter().map(|r| (r.length_bytes >> 20, r.digests.len())).collect();
    assert_eq!(lengths, [(500, 0), (1, 4096), (523, 0)]);
    call.write(vec![zeros(500 << 20, 1 << 20)]).await;
    call.finish().await.unwrap();
    assert_eq!(node.path(1).metadata().unwrap().blocks(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn digests_wait_for_the_comparison() {
    use std::os::unix::fs::FileExt;
    let count = DIGESTS_AHEAD_MAX + 2;
    let node = node_with_volume(count << 20).await;
    let file = std::fs::File::options().write(true).open(node.path(1)).unwrap();
    (0..count).step_by(2).for_each(|range| file.write_all_at(b"x", range << 20).unwrap());
    let mut call = Call::start(&node).await;
    let mut received = 0;
    while received < DIGESTS_AHEAD_MAX {
        received += u64::from(call.receive().await.unwrap().digests.is_some());
    }
    call.send(WriteVolumeRequest { compared_count: 1, ..Default::default() }).await;
    assert_eq!(call.receive().await.unwrap().digests.unwrap().offset, received << 20);
    call.send(WriteVolumeRequest { compared_count: 1, finish: true, ..Default::default() }).await;
    assert!(call.receive().await.unwrap().finished);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_locks_the_volume_until_it_is_replaced_or_the_volume_is_deleted() {
    let node = node_with_volume(8 << 20).await;
    let first = Call::start(&node).await;
    let reader = node.pool().open_volume(uid(1).parse().unwrap());
    std::assert_matches!(reader, Err(PoolError::Busy { .. }));
    let second = Call::start(&node).await;
    assert_eq!(first.end().await.unwrap_err().code(), Code::Aborted);
    node.want(vec![], vec![garbage(1)]).await;
    assert_eq!(second.end().await.unwrap_err().message(), "the volume is being deleted");
    node.until("the deletion", |view| view.volumes.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_requests_name_their_field_and_write_nothing() {
    let node = node_with_volume(8 << 20).await;
    for (messages, code, field) in [
        ([key(&KEY), source(1)], Code::InvalidArgument, "volume"),
        ([source(1), key(&[1; 31])], Code::InvalidArgument, "digest_key"),
        ([source(2), key(&KEY)], Code::NotFound, "volume"),
    ] {
        let refused = Call::start_with(&node, messages).await.err().unwrap();
        assert!(refused.code() == code && refused.message().starts_with(field), "{refused}");
    }
    let block = BLOCK_BYTES;
    for (bad, field) in [
        (vec![filled(0, block, 1)], "extents.offset"),
        (vec![filled(block + 512, block, 1)], "extents.offset"),
        (vec![filled(block, 512, 1)], "extents.offset"),
        (vec![filled(8 * MIB, block, 1)], "extents.offset"),
        (vec![zeros(u64::MAX - 4095, 8192)], "extents.offset"),
        (vec![zeros(4096, u64::MAX)], "extents.offset"),
        (vec![zeros(4096, 0)], "extents.zero_bytes"),
        (vec![VolumeExtent { zero_bytes: 4096, ..filled(block, block, 1) }], "extents.zero_bytes"),
        (vec![filled(block, MIB, 1)], "extents:"),
        ((1..=256).map(|at| zeros(at * 4096, 4096)).collect(), "extents:"),
    ] {
        let call = Call::start(&node).await;
        call.write([vec![filled(0, block, 1)], bad].concat()).await;
        let refused = call.end().await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        assert!(refused.message().starts_with(field), "{refused}");
    }
    assert!(node.data(1) == vec![0; 8 * MIB]);
}
