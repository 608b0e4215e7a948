//! Answers guests' DHCPv4 and DHCPv6 requests and router solicitations.
//!
//! Each interface has a task with a packet socket on its tap. The tap identifies the guest, and every
//! answer follows from the domain's assignment, so there are no leases to store or migrate. A guest
//! that floods fills only its own socket.
//!
//! - `settings`: the addresses and options of one interface
//! - `v4`, `v6`, `router`: the answers, without I/O

mod router;
mod settings;
mod v4;
mod v6;

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use drover_proto::agent::v1::Assignment;
use drover_proto::v1::NetworkInterface;
use drover_telemetry::{LOG_ONLY, tasks};
use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use libc::{BPF_ABS, BPF_B, BPF_H, BPF_IND, BPF_K, BPF_LD, BPF_LDX, BPF_MSH, BPF_RET};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::Instrument;

use self::settings::Settings;
use super::tap_socket::{TapSocket, if_equal, serve_tap, step};
use super::{guest_routes, metadata, tap_name};
use crate::domain::DomainView;

/// The pause after each request limits a guest to 20 a second.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
const ADVERTISEMENT_INTERVAL: Duration = Duration::from_secs(600);
/// Clients send no larger requests than a default MTU allows.
const FRAME_BYTES_MAX: usize = 1514;
/// Holds about ten requests. The kernel drops further ones.
const QUEUE_BYTES: usize = 8 << 10;

/// Accepts UDP to the ports of DHCP servers, and router solicitations.
const FILTER: [libc::sock_filter; 17] = [
    step(BPF_LD | BPF_H | BPF_ABS, 12),
    if_equal(0x0800, 0, 5),
    // IPv4: the protocol, the header's length and the port.
    step(BPF_LD | BPF_B | BPF_ABS, 23),
    if_equal(17, 0, 12),
    step(BPF_LDX | BPF_B | BPF_MSH, 14),
    step(BPF_LD | BPF_H | BPF_IND, 16),
    if_equal(67, 8, 9),
    // IPv6: the next header, and the port or the ICMPv6 type.
    if_equal(0x86dd, 0, 8),
    step(BPF_LD | BPF_B | BPF_ABS, 20),
    if_equal(17, 0, 2),
    step(BPF_LD | BPF_H | BPF_ABS, 56),
    if_equal(547, 3, 4),
    if_equal(58, 0, 3),
    step(BPF_LD | BPF_B | BPF_ABS, 54),
    if_equal(133, 0, 1),
    step(BPF_RET | BPF_K, FRAME_BYTES_MAX as u32),
    step(BPF_RET | BPF_K, 0),
];

static ANSWERED: AtomicU64 = AtomicU64::new(0);
static IGNORED: AtomicU64 = AtomicU64::new(0);

/// The number of requests since the agent started, by outcome.
pub(crate) fn request_counts() -> [(&'static str, u64); 2] {
    [("answered", &ANSWERED), ("ignored", &IGNORED)]
        .map(|(name, count)| (name, count.load(Ordering::Relaxed)))
}

/// The tasks of all domains that use DHCP, by uid.
#[derive(Debug, Default)]
pub(crate) struct DhcpServers(BTreeMap<String, DomainServer>);

#[derive(Debug)]
struct DomainServer {
    /// All interfaces, because the routes of each depend on the others.
    interfaces: Vec<NetworkInterface>,
    /// The indexes of those that use DHCP.
    served: Vec<usize>,
    metadata_address: Option<Ipv4Addr>,
    host_name: String,
    view: watch::Receiver<DomainView>,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for DomainServer {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl DhcpServers {
    /// Serves the domain's interfaces as assigned, whenever it has a VMM. Idempotent.
    pub(crate) fn serve(&mut self, assignment: &Assignment, view: &watch::Receiver<DomainView>) {
        let (uid, spec) = (&assignment.uid, assignment.spec.as_ref());
        let interfaces = spec.map_or(&[][..], |spec| &spec.interfaces);
        let all = (0..interfaces.len()).zip(&assignment.interfaces);
        let served = Vec::from_iter(all.filter(|(_, it)| it.dhcp).map(|(index, _)| index));
        let metadata_address = metadata::address(assignment);
        let host_name =
            spec.and_then(|spec| spec.cloud_init.as_ref()).map_or("", |seed| &seed.host_name);
        let is_current = self.0.get(uid).is_some_and(|known| {
            known.view.same_channel(view)
                && known.host_name == host_name
                && known.interfaces == interfaces
                && known.served == served
                && known.metadata_address == metadata_address
        });
        if is_current {
            return;
        }
        self.0.remove(uid);
        if served.is_empty() {
            return;
        }
        let routes = guest_routes::of(interfaces, metadata_address);
        let spawn = |&index: &usize| {
            let settings = Settings::of(&interfaces[index], host_name)?.with_routes(&routes[index]);
            let (uid, tap, view) = (uid.clone(), tap_name(uid, index), view.clone());
            let span = tracing::info_span!(target: LOG_ONLY, "dhcp", tap);
            let serve = move || {
                let (uid, tap, settings) = (uid.clone(), tap.clone(), settings.clone());
                let view = view.clone();
                async move { serve_tap(&uid, &tap, view, || answer_requests(&tap, &settings)).await }
            };
            Some(tokio::spawn(tasks::restarting("DHCP", serve).instrument(span)))
        };
        let server = DomainServer {
            tasks: served.iter().filter_map(spawn).collect(),
            interfaces: interfaces.to_vec(),
            served,
            metadata_address,
            host_name: host_name.to_owned(),
            view: view.clone(),
        };
        self.0.insert(uid.clone(), server);
    }

    /// Stops serving domains whose task has ended.
    pub(crate) fn forget_ended(&mut self) {
        self.0.retain(|_, server| server.view.has_changed().is_ok());
    }
}

async fn answer_requests(tap: &str, settings: &Settings) -> io::Result<!> {
    let socket = TapSocket::open(tap, &FILTER, QUEUE_BYTES)?;
    let mut advertisements = interval(ADVERTISEMENT_INTERVAL);
    advertisements.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut frame = vec![0; FRAME_BYTES_MAX];
    loop {
        let reply = tokio::select! {
            _ = advertisements.tick() => router::advertisement(settings),
            length = socket.receive(&mut frame) => {
                let reply = answer(settings, &frame[..length?]);
                if reply.is_some() { &ANSWERED } else { &IGNORED }.fetch_add(1, Ordering::Relaxed);
                reply
            }
        };
        if let Some(reply) = reply {
            socket.send(&reply);
        }
        sleep(REQUEST_INTERVAL).await;
    }
}

/// The frame that answers a guest's frame, if any.
fn answer(settings: &Settings, frame: &[u8]) -> Option<Vec<u8>> {
    // Other machines behind the interface, such as nested guests, must not get its addresses.
    if frame.get(6..12)? != settings.mac {
        return None;
    }
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    match (packet.net?, packet.transport?) {
        (NetSlice::Ipv4(_), TransportSlice::Udp(udp))
            if udp.destination_port() == dhcproto::v4::SERVER_PORT =>
        {
            v4::answer(settings, udp.payload())
        }
        (NetSlice::Ipv6(ip), TransportSlice::Udp(udp))
            if udp.destination_port() == dhcproto::v6::SERVER_PORT =>
        {
            v6::answer(settings, ip.header().source_addr(), udp.payload())
        }
        (NetSlice::Ipv6(_), TransportSlice::Icmpv6(icmp))
            if icmp.type_u8() == router::SOLICITATION =>
        {
            router::advertisement(settings)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
