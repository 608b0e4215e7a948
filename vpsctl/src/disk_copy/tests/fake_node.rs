//! A WriteVolume server with one volume in memory, which can fail after any number of requests.

use std::sync::Arc;

use drover_proto::v1::{
    self, VolumeDigests, WriteVolumeRequest, WriteVolumeResponse,
    volume_service_server::{VolumeService, VolumeServiceServer},
};
use drover_storage::block_digests::{
    BLOCK_BYTES, DIGESTS_AHEAD_MAX, EXTENTS_MAX, RANGE_BYTES, block_digests,
};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Request, Response, Status, Streaming,
    transport::{Server, server::TcpIncoming},
};

use crate::{client::Cluster, login::Credentials};

type Answer<T> = Result<Response<T>, Status>;
type Responses = mpsc::Sender<Result<WriteVolumeResponse, Status>>;

#[derive(Default)]
pub(super) struct State {
    pub(super) volume: Vec<u8>,
    /// The volume continues with this many ranges of zeros, each in its own message.
    pub(super) zero_ranges: usize,
    /// The next call fails instead of applying this request, counted from 0.
    pub(super) fails_at: Option<(usize, Status)>,
    /// The encoded size of all messages.
    pub(super) traffic_bytes: u64,
}

#[derive(Clone, Default)]
pub(super) struct FakeNode(pub(super) Arc<Mutex<State>>);

impl FakeNode {
    /// Serves a blank volume on a free loopback port.
    pub(super) fn start(volume_bytes: usize) -> (Self, Cluster) {
        let node = Self::default();
        node.0.lock().volume = vec![0; volume_bytes];
        let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let servers = [incoming.local_addr().unwrap().to_string()];
        let server = Server::builder().add_service(VolumeServiceServer::new(node.clone()));
        tokio::spawn(server.serve_with_incoming(incoming.with_nodelay(Some(true))));
        (node, Cluster::new(&servers, None, Credentials::new(None).unwrap(), None).unwrap())
    }

    async fn serve(
        &self,
        mut input: Streaming<WriteVolumeRequest>,
        responses: &Responses,
    ) -> Result<(), Status> {
        let first = self.receive(&mut input).await?;
        let (size_bytes, digests) = self.digests(&first.digest_key[..].try_into().unwrap());
        self.send(responses, WriteVolumeResponse { size_bytes, ..Default::default() }).await;
        let fails_at = self.0.lock().fails_at.take();
        let mut digests = (1..).zip(digests).peekable();
        let (mut compared_count, mut end) = (0, 0);
        for index in 0.. {
            while let Some((_, range)) =
                digests.next_if(|(count, _)| *count <= compared_count + DIGESTS_AHEAD_MAX)
            {
                let response = WriteVolumeResponse { digests: Some(range), ..Default::default() };
                self.send(responses, response).await;
            }
            let request = self.receive(&mut input).await?;
            if let Some((_, status)) = fails_at.clone().filter(|(at, _)| *at == index) {
                return Err(status);
            }
            compared_count = request.compared_count;
            end = self.apply(&request, end);
            if request.finish {
                break;
            }
        }
        self.send(responses, WriteVolumeResponse { finished: true, ..Default::default() }).await;
        Ok(())
    }

    fn digests(&self, key: &[u8; 32]) -> (u64, Vec<VolumeDigests>) {
        let state = self.0.lock();
        let data =
            state.volume.chunks(RANGE_BYTES).map(|data| (data.len(), block_digests(key, data)));
        let zeros = std::iter::repeat_n((RANGE_BYTES, Vec::new()), state.zero_ranges);
        let mut end = 0;
        let ranges = data.chain(zeros).map(|(length, digests)| {
            let (offset, length_bytes) = (end, length as u64);
            end += length_bytes;
            VolumeDigests { offset, length_bytes, digests: digests.into_flattened().into() }
        });
        let ranges = ranges.collect();
        (end, ranges)
    }

    /// Asserts the protocol's limits, and returns where the extents end.
    fn apply(&self, request: &WriteVolumeRequest, mut end: usize) -> usize {
        let volume = &mut self.0.lock().volume;
        let data_bytes: usize = request.extents.iter().map(|extent| extent.data.len()).sum();
        assert!(request.extents.len() <= EXTENTS_MAX && data_bytes <= RANGE_BYTES);
        for extent in &request.extents {
            let (start, zeros) = (extent.offset as usize, extent.zero_bytes as usize);
            assert!(start >= end && start.is_multiple_of(BLOCK_BYTES));
            assert!(extent.data.is_empty() != (zeros == 0) && zeros <= RANGE_BYTES);
            end = start + zeros + extent.data.len();
            assert!(end.is_multiple_of(BLOCK_BYTES) || end == volume.len());
            match zeros {
                0 => volume[start..end].copy_from_slice(&extent.data),
                _ => volume[start..end].fill(0),
            }
        }
        end
    }

    async fn receive(
        &self,
        input: &mut Streaming<WriteVolumeRequest>,
    ) -> Result<WriteVolumeRequest, Status> {
        let request = input.message().await?.ok_or_else(|| Status::cancelled("no finish"))?;
        self.0.lock().traffic_bytes += request.encoded_len() as u64;
        Ok(request)
    }

    async fn send(&self, responses: &Responses, response: WriteVolumeResponse) {
        self.0.lock().traffic_bytes += response.encoded_len() as u64;
        drop(responses.send(Ok(response)).await);
    }
}

fn unused<T>() -> Answer<T> {
    Err(Status::unimplemented("a copy does not call this"))
}

#[tonic::async_trait]
impl VolumeService for FakeNode {
    type WriteVolumeStream = ReceiverStream<Result<WriteVolumeResponse, Status>>;

    async fn write_volume(
        &self,
        request: Request<Streaming<WriteVolumeRequest>>,
    ) -> Answer<Self::WriteVolumeStream> {
        let ((responses, stream), node) = (mpsc::channel(4), self.clone());
        tokio::spawn(async move {
            if let Err(status) = node.serve(request.into_inner(), &responses).await {
                drop(responses.send(Err(status)).await);
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn get_volume(&self, _: Request<v1::GetVolumeRequest>) -> Answer<v1::Volume> {
        unused()
    }
    async fn list_volumes(
        &self,
        _: Request<v1::ListVolumesRequest>,
    ) -> Answer<v1::ListVolumesResponse> {
        unused()
    }
    async fn create_volume(&self, _: Request<v1::CreateVolumeRequest>) -> Answer<v1::Operation> {
        unused()
    }
    async fn resize_volume(&self, _: Request<v1::ResizeVolumeRequest>) -> Answer<v1::Operation> {
        unused()
    }
    async fn delete_volume(
        &self,
        _: Request<v1::DeleteVolumeRequest>,
    ) -> Answer<v1::DeleteVolumeResponse> {
        unused()
    }
    async fn attach_volume(&self, _: Request<v1::AttachVolumeRequest>) -> Answer<v1::Volume> {
        unused()
    }
    async fn detach_volume(&self, _: Request<v1::DetachVolumeRequest>) -> Answer<v1::Volume> {
        unused()
    }
}
