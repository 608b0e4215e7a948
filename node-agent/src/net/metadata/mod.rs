//! The metadata service, from which a guest reads its own id, name, location and private networks.
//!
//! As with DHCP, each interface has a task with a packet socket on its tap. The tap identifies the guest,
//! whatever its addresses and its kind of network, and the host's own network stack takes no part. The
//! firewall drops the same frames, so that no other server gets them.
//!
//! An interface has its own queue, connections and rate, and all share one total rate (I6). Every answer
//! follows from the assignment, so nothing has to migrate.
//!
//! - `documents`: the content and the HTTP responses
//! - `responder`: ARP and TCP, without I/O

mod documents;
mod responder;

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::agent::v1::{Assignment, GuestMetadata};
use drover_proto::v1::NetworkInterface;
use drover_telemetry::{LOG_ONLY, tasks};
use drover_types::MacAddress;
use libc::{BPF_ABS, BPF_H, BPF_K, BPF_LD, BPF_RET, BPF_W};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::Instrument;

use self::documents::Documents;
use self::responder::{FRAME_BYTES_MAX, Responder};
use super::tap_name;
use super::tap_socket::{TapSocket, if_equal, serve_tap, step};
use crate::domain::DomainView;

/// The pause after each frame limits an interface to 100 a second, or about 20 requests.
const FRAME_INTERVAL: Duration = Duration::from_millis(10);
/// Held during that pause, which limits the node to 5,000 frames a second, and so also limits its
/// connections. Waiting interfaces take turns, so busy guests cannot shut out another.
static TURNS: Semaphore = Semaphore::const_new(50);
const RETRANSMISSION_INTERVAL: Duration = Duration::from_secs(1);
/// Holds about 80 small frames. The kernel drops further ones.
const QUEUE_BYTES: usize = 32 << 10;

/// The address of the guest's metadata service, if it has one.
pub(crate) fn address(assignment: &Assignment) -> Option<Ipv4Addr> {
    assignment.guest_metadata.as_ref()?.address.parse().ok()
}

/// The tasks of all domains that have the service, by uid.
#[derive(Debug, Default)]
pub(crate) struct MetadataServers(BTreeMap<String, DomainServer>);

#[derive(Debug)]
struct DomainServer {
    metadata: GuestMetadata,
    interfaces: Vec<NetworkInterface>,
    view: watch::Receiver<DomainView>,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for DomainServer {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl MetadataServers {
    /// Serves the domain as assigned, whenever it has a VMM and is not isolated. Idempotent.
    pub(crate) fn serve(&mut self, assignment: &Assignment, view: &watch::Receiver<DomainView>) {
        let uid = &assignment.uid;
        let (Some(address), Some(metadata), Some(spec), false) = (
            address(assignment),
            &assignment.guest_metadata,
            &assignment.spec,
            assignment.isolated,
        ) else {
            self.0.remove(uid);
            return;
        };
        let is_current = self.0.get(uid).is_some_and(|known| {
            known.view.same_channel(view)
                && known.metadata == *metadata
                && known.interfaces == spec.interfaces
        });
        if is_current {
            return;
        }
        let documents = Arc::new(Documents::of(metadata, &spec.interfaces));
        let spawn = |(index, nic): (usize, &NetworkInterface)| {
            let mac = nic.mac.parse::<MacAddress>().ok().filter(|_| !nic.is_removed())?.bytes();
            let responder = Responder::new(mac, address, Arc::clone(&documents));
            let (uid, tap, view) = (uid.clone(), tap_name(uid, index), view.clone());
            let span = tracing::info_span!(target: LOG_ONLY, "metadata", tap);
            let serve = move || {
                let (uid, tap, responder) = (uid.clone(), tap.clone(), responder.clone());
                let view = view.clone();
                async move {
                    let answer = || answer_requests(&tap, address, responder.clone());
                    serve_tap(&uid, &tap, view, answer).await;
                }
            };
            Some(tokio::spawn(tasks::restarting("metadata", serve).instrument(span)))
        };
        let server = DomainServer {
            tasks: spec.interfaces.iter().enumerate().filter_map(spawn).collect(),
            metadata: metadata.clone(),
            interfaces: spec.interfaces.clone(),
            view: view.clone(),
        };
        self.0.insert(uid.clone(), server);
    }

    /// Stops serving domains whose task has ended.
    pub(crate) fn forget_ended(&mut self) {
        self.0.retain(|_, server| server.view.has_changed().is_ok());
    }
}

/// Accepts IPv4 packets and ARP requests for the address.
fn filter(address: Ipv4Addr) -> [libc::sock_filter; 9] {
    [
        step(BPF_LD | BPF_H | BPF_ABS, 12),
        if_equal(0x0800, 0, 2),
        step(BPF_LD | BPF_W | BPF_ABS, 30),
        if_equal(address.to_bits(), 3, 4),
        if_equal(0x0806, 0, 3),
        step(BPF_LD | BPF_W | BPF_ABS, 38),
        if_equal(address.to_bits(), 0, 1),
        step(BPF_RET | BPF_K, FRAME_BYTES_MAX as u32),
        step(BPF_RET | BPF_K, 0),
    ]
}

async fn answer_requests(tap: &str, address: Ipv4Addr, mut responder: Responder) -> io::Result<!> {
    let socket = TapSocket::open(tap, &filter(address), QUEUE_BYTES)?;
    let mut retransmissions = interval(RETRANSMISSION_INTERVAL);
    retransmissions.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut frame = vec![0; FRAME_BYTES_MAX];
    loop {
        let replies = tokio::select! {
            _ = retransmissions.tick(), if responder.has_connections() => {
                responder.retransmit(Instant::now())
            }
            length = socket.receive(&mut frame) => {
                if !responder.has_connections() {
                    retransmissions.reset();
                }
                responder.answer(&frame[..length?], Instant::now())
            }
        };
        replies.iter().for_each(|reply| socket.send(reply));
        let _turn = TURNS.acquire().await;
        sleep(FRAME_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests;
