//! Answers guests' DHCPv4 and DHCPv6 requests and router solicitations.
//!
//! Each interface has a task with a packet socket on its tap. The tap identifies the guest, and every
//! answer follows from the domain's assignment, so there are no leases to store or migrate. A guest
//! that floods fills only its own socket.
//!
//! - `settings`: the addresses and options of one interface
//! - `v4`, `v6`, `router`: the answers, without I/O
//! - `socket`: the packet socket

mod router;
mod settings;
mod socket;
mod v4;
mod v6;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use drover_proto::agent::v1::Assignment;
use drover_proto::v1::NetworkInterface;
use drover_telemetry::{LOG_ONLY, tasks};
use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::Instrument;

use self::settings::Settings;
use self::socket::TapSocket;
pub use self::socket::close_all;
use super::{read_attribute, tap_name};
use crate::domain::DomainView;

/// The pause after each request limits a guest to 20 a second.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
const ADVERTISEMENT_INTERVAL: Duration = Duration::from_secs(600);
const REOPEN_INTERVAL: Duration = Duration::from_millis(500);
/// Clients send no larger requests than a default MTU allows.
const FRAME_BYTES_MAX: usize = 1514;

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
    /// The served interfaces, with their indexes.
    interfaces: Vec<(usize, NetworkInterface)>,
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
        let all = spec.into_iter().flat_map(|spec| &spec.interfaces).zip(&assignment.interfaces);
        let served = all.enumerate().filter(|(_, (_, assigned))| assigned.dhcp);
        let interfaces: Vec<_> = served.map(|(index, (nic, _))| (index, nic.clone())).collect();
        let host_name =
            spec.and_then(|spec| spec.cloud_init.as_ref()).map_or("", |seed| &seed.host_name);
        let is_current = self.0.get(uid).is_some_and(|known| {
            known.view.same_channel(view)
                && known.host_name == host_name
                && known.interfaces == interfaces
        });
        if is_current {
            return;
        }
        self.0.remove(uid);
        if interfaces.is_empty() {
            return;
        }
        let spawn = |(index, nic): &(usize, NetworkInterface)| {
            let settings = Settings::of(nic, host_name)?;
            let (uid, tap, view) = (uid.clone(), tap_name(uid, *index), view.clone());
            let span = tracing::info_span!(target: LOG_ONLY, "dhcp", tap);
            let serve = move || serve_tap(uid.clone(), tap.clone(), settings.clone(), view.clone());
            Some(tokio::spawn(tasks::restarting("DHCP", serve).instrument(span)))
        };
        let tasks = interfaces.iter().filter_map(spawn).collect();
        let (host_name, view) = (host_name.to_owned(), view.clone());
        self.0.insert(uid.clone(), DomainServer { interfaces, host_name, view, tasks });
    }

    /// Stops serving domains whose task has ended.
    pub(crate) fn forget_ended(&mut self) {
        self.0.retain(|_, server| server.view.has_changed().is_ok());
    }
}

/// A tap can be replaced or brought down at any time, which ends its socket.
async fn serve_tap(
    uid: String,
    tap: String,
    settings: Settings,
    mut view: watch::Receiver<DomainView>,
) {
    let mut last_failure = None;
    while view.wait_for(|view| view.pid.is_some()).await.is_ok() {
        if read_attribute(&tap, "ifalias") == uid {
            let Err(error) = answer_requests(&tap, &settings).await;
            let is_expected =
                matches!(error.raw_os_error(), Some(libc::ENETDOWN | libc::ENXIO | libc::ENODEV));
            if !is_expected && last_failure.replace(error.kind()) != Some(error.kind()) {
                tracing::warn!(uid, tap, %error, "cannot answer DHCP requests");
            }
        }
        sleep(REOPEN_INTERVAL).await;
    }
}

async fn answer_requests(tap: &str, settings: &Settings) -> io::Result<Infallible> {
    let socket = TapSocket::open(tap)?;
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
