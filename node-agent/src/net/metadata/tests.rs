//! The documents, the responder's limits, and the service as Linux's own TCP sees it.
//!
//! Only a documentation address is ever requested, from a namespace whose sole link is a domain's tap.

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::process::Command;

use drover_proto::agent::v1::GuestNetwork;
use drover_proto::v1::DomainSpec;
use drover_types::ManagedBridge;
use etherparse::{PacketBuilder, SlicedPacket, TcpHeader, TransportSlice};
use parking_lot::Mutex;

use super::responder::{CONNECTION_TIME, CONNECTIONS_MAX};
use super::*;
use crate::net::firewall::{DomainFirewall, Firewalls};
use crate::net::tests::{open_tap, own_network};
use crate::net::{ensure_bridge, ensure_taps, guest_routes, ioctl};

const SERVICE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 254);
const MAC: [u8; 6] = [0x52, 0x54, 0, 0, 0, 0xa];
const ID: &str = "GET /hetzner/v1/metadata/instance-id HTTP/1.1\r\nHost: 192.0.2.254\r\n\r\n";

fn nic(bridge: &str) -> NetworkInterface {
    NetworkInterface {
        mac: "52:54:00:00:00:0a".into(),
        bridge: bridge.into(),
        addresses: vec!["10.9.0.7".into(), "fd00::7".into(), "10.9.0.8".into(), "10.9.0.9".into()],
        prefix_length: 24,
        ..NetworkInterface::default()
    }
}

fn metadata(number: u64) -> GuestMetadata {
    GuestMetadata {
        address: SERVICE.to_string(),
        number,
        host_name: "web1".into(),
        location: "eu-west".into(),
        public_ipv4: "203.0.113.8".into(),
        private_networks: vec![GuestNetwork {
            interface: 0,
            number: 1234,
            display_name: "a\"\n- b".into(),
            subnet: "10.9.0.0/24".into(),
            gateway: "10.9.0.1".into(),
        }],
    }
}

fn responder() -> Responder {
    Responder::new(MAC, SERVICE, Arc::new(Documents::of(&metadata(42), &[nic("")])))
}

#[test]
fn documents_have_the_formats_that_clients_parse() {
    let ask = |metadata: &GuestMetadata, line: &str| {
        let response = Documents::of(metadata, &[nic("")]).respond(line.as_bytes());
        let response = String::from_utf8(response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].to_owned(), body.to_owned())
    };
    let get =
        |metadata, path| ask(metadata, &format!("GET /hetzner/v1/metadata{path} HTTP/1.1\r\n")).1;
    let (full, bare) = (metadata(42), GuestMetadata::default());
    let networks = r#"- ip: 10.9.0.7
  alias_ips: [10.9.0.8, 10.9.0.9]
  interface_num: 1
  mac_address: "52:54:00:00:00:0a"
  network_id: 1234
  network_name: "a\"\n- b"
  network: 10.9.0.0/24
  subnet: 10.9.0.0/24
  gateway: 10.9.0.1
"#;
    for (metadata, path, body) in [
        (&full, "/instance-id", "42"),
        (&full, "/hostname?x=1", "web1"),
        (&full, "/availability-zone", "euwest-dc1"),
        (&full, "/region", "eu-central"),
        (&full, "/public-ipv4", "203.0.113.8"),
        (&full, "/private-networks", networks),
        (&bare, "/availability-zone", "default-dc1"),
        (&bare, "/private-networks", "[]\n"),
    ] {
        assert_eq!(get(metadata, path), body, "{path}");
    }
    assert!(get(&full, "/").contains("hostname: \"web1\"\ninstance-id: 42\n"));
    for (line, status) in [
        ("HEAD /hetzner/v1/metadata HTTP/1.0", "200"),
        ("GET /hetzner/v1/userdata HTTP/1.1", "404"),
        ("PUT /hetzner/v1/metadata HTTP/1.1", "405"),
        ("GET /hetzner/v1/metadata", "400"),
    ] {
        assert_eq!(ask(&full, line), (status.into(), String::new()), "{line}");
    }
}

/// A segment of a connection whose SYN has the last sequence number, so that the next one is 0.
fn segment(port: u16, offset: Option<u32>, acknowledged: u32, data: &[u8]) -> Vec<u8> {
    let mut header = TcpHeader::new(port, 80, offset.unwrap_or(u32::MAX), 1000);
    (header.syn, header.ack) = (offset.is_none(), offset.is_some());
    header.acknowledgment_number = acknowledged;
    let headers = PacketBuilder::ethernet2(MAC, [2; 6]).ipv4([10, 9, 0, 7], SERVICE.octets(), 64);
    let mut frame = Vec::new();
    headers.tcp_header(header).write(&mut frame, data).unwrap();
    frame
}

fn payload(frames: &[Vec<u8>]) -> String {
    let text = |frame: &Vec<u8>| match SlicedPacket::from_ethernet(frame).unwrap().transport {
        Some(TransportSlice::Tcp(tcp)) => String::from_utf8_lossy(tcp.payload()).into_owned(),
        other => panic!("{other:?}"),
    };
    frames.iter().map(text).collect()
}

#[test]
fn a_split_request_is_answered_and_the_response_repeated_until_it_is_acknowledged() {
    let (mut responder, now) = (responder(), Instant::now());
    let (first, second) = ID.as_bytes().split_at(20);
    responder.answer(&segment(1, None, 0, &[]), now);
    for early in [segment(1, Some(20), 0, second), segment(1, Some(0), 0, first)] {
        assert_eq!(payload(&responder.answer(&early, now)), "");
    }
    let response = payload(&responder.answer(&segment(1, Some(20), 0, second), now));
    assert!(response.ends_with("\r\n\r\n42"), "{response}");
    assert_eq!(payload(&responder.retransmit(now)), response);
    responder.answer(&segment(1, Some(ID.len() as u32), response.len() as u32 + 1, &[]), now);
    assert!(responder.retransmit(now).is_empty());
}

#[test]
fn connections_and_requests_are_bounded() {
    let (mut responder, now) = (responder(), Instant::now());
    let accepted =
        (0..100).filter(|port| !responder.answer(&segment(*port, None, 0, &[]), now).is_empty());
    assert_eq!(accepted.count(), CONNECTIONS_MAX);
    let long = responder.answer(&segment(0, Some(0), 0, &[b'x'; 4096]), now);
    assert!(payload(&long).starts_with("HTTP/1.1 431 "));
    assert!(responder.retransmit(now + CONNECTION_TIME).is_empty() && !responder.has_connections());

    let mut nested = segment(1, None, 0, &[]);
    nested[11] ^= 1;
    assert!(responder.answer(&nested, now).is_empty());
}

/// Each input is sent as a frame, and as the request of an open connection.
#[test]
fn fuzz_metadata() {
    let arp =
        [&[0xff; 6][..], &MAC, &[8, 6, 0, 1, 8, 0, 6, 4, 0, 1], &MAC, &[0; 10], &SERVICE.octets()];
    let seeds = vec![
        arp.concat(),
        segment(1, Some(0), 0, ID.as_bytes()),
        segment(2, None, 0, &[]),
        ID.into(),
    ];
    drover_fuzz::run("metadata", seeds, |input| {
        let (mut responder, now) = (responder(), Instant::now());
        let request = segment(1, Some(0), 0, &input[..input.len().min(4096)]);
        for frame in [&segment(1, None, 0, &[]), input, &request, input] {
            let replies = [responder.answer(frame, now), responder.retransmit(now)].concat();
            assert!(replies.len() <= 4 && replies.iter().all(|reply| reply.len() <= 590));
        }
    });
}

/// A network namespace with one interface, whose frames a thread copies to and from a node's tap.
struct Guest {
    namespace: File,
    tap: Arc<Mutex<Option<File>>>,
}

fn open_nonblocking(name: &str) -> File {
    let tap = open_tap(name);
    rustix::io::ioctl_fionbio(&tap, true).unwrap();
    tap
}

impl Guest {
    /// Configures the interface as its seed would.
    fn new(nic: &NetworkInterface) -> Self {
        let mut script = format!(
            "ip link set eth0 address {} up; ip address add 10.9.0.7/{} dev eth0",
            nic.mac, nic.prefix_length
        );
        if !nic.gateway.is_empty() {
            script += "; ip neighbour add 10.9.0.1 lladdr 02:00:00:00:00:01 dev eth0";
            script += "; ip route add default via 10.9.0.1 dev eth0 onlink";
        }
        for route in &guest_routes::of(std::slice::from_ref(nic), Some(SERVICE))[0] {
            script += &format!("; ip route add {} dev eth0", route.destination);
        }
        let create = move || {
            own_network();
            ioctl::add_tap("eth0", false).unwrap();
            let link = open_nonblocking("eth0");
            assert!(Command::new("sh").args(["-ec", &script]).status().unwrap().success());
            (File::open("/proc/thread-self/ns/net").unwrap(), link)
        };
        let (namespace, link) = std::thread::spawn(create).join().unwrap();
        let tap = Arc::new(Mutex::new(None::<File>));
        let shared = Arc::downgrade(&tap);
        std::thread::spawn(move || {
            let mut frame = [0; 2048];
            while let Some(shared) = shared.upgrade() {
                if let Some(tap) = &*shared.lock() {
                    for (mut from, mut to) in [(&link, tap), (tap, &link)] {
                        while let Ok(length) = from.read(&mut frame) {
                            let _ = to.write(&frame[..length]);
                        }
                    }
                }
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        Self { namespace, tap }
    }

    /// The body of the response.
    fn request(&self, request: &str, timeout: Duration) -> io::Result<String> {
        let exchange = || {
            // SAFETY: setns changes only this thread, which ends after the request.
            assert_eq!(unsafe { libc::setns(self.namespace.as_raw_fd(), libc::CLONE_NEWNET) }, 0);
            let mut stream = TcpStream::connect_timeout(&(SERVICE, 80).into(), timeout)?;
            stream.set_read_timeout(Some(timeout))?;
            stream.write_all(request.as_bytes())?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            Ok(response.split_once("\r\n\r\n").unwrap_or_default().1.to_owned())
        };
        std::thread::scope(|scope| scope.spawn(exchange).join().unwrap())
    }

    fn id(&self) -> String {
        self.request(ID, Duration::from_secs(20)).unwrap()
    }
}

/// The agent's part in a new network namespace, which the calling thread enters.
struct Node {
    servers: MetadataServers,
    firewalls: Firewalls,
    view: watch::Sender<DomainView>,
    runtime: tokio::runtime::Runtime,
}

impl Node {
    fn new() -> Self {
        own_network();
        for bridge in ["br0", &ManagedBridge::Routed.to_string()] {
            ensure_bridge(bridge).unwrap();
        }
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        Self {
            servers: MetadataServers::default(),
            firewalls: Firewalls::new("br0", &[], true),
            view: watch::channel(DomainView { pid: Some(1), ..DomainView::default() }).0,
            runtime: runtime.worker_threads(1).enable_all().build().unwrap(),
        }
    }

    fn tap(uid: &str, nic: &NetworkInterface) -> File {
        open_nonblocking(
            &ensure_taps(uid, std::slice::from_ref(nic), "br0", "host1", &[]).unwrap()[0],
        )
    }

    fn assign(&mut self, assignment: &Assignment, guest: &Guest) {
        let interfaces = assignment.spec.clone().unwrap().interfaces;
        let tap = guest.tap.lock().is_none().then(|| Self::tap(&assignment.uid, &interfaces[0]));
        let guard = DomainFirewall {
            interfaces,
            metadata_address: address(assignment),
            is_isolated: assignment.isolated,
            ..DomainFirewall::default()
        };
        let guards = [(assignment.uid.clone(), guard)].into();
        self.runtime.block_on(self.firewalls.apply(&guards)).unwrap();
        let _context = self.runtime.enter();
        self.servers.serve(assignment, &self.view.subscribe());
        if tap.is_some() {
            *guest.tap.lock() = tap;
        }
    }
}

fn uid(number: u64) -> String {
    format!("{number:08}-6c6f-4d3b-8f1e-0c6f7a9b2d11")
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn guests_with_the_same_addresses_each_get_their_own_metadata_on_any_network_and_node() {
    let test = || {
        let with_gateway = |bridge| NetworkInterface { gateway: "10.9.0.1".into(), ..nic(bridge) };
        let [routed, first, second] =
            [ManagedBridge::Routed, ManagedBridge::Private(5), ManagedBridge::Private(6)]
                .map(|it| it.to_string());
        // NAT guests are on the routed bridge too.
        let interfaces = [
            with_gateway("br0"),
            NetworkInterface { prefix_length: 32, ..with_gateway(&routed) },
            nic(&first),
            nic(&second),
        ];
        let mut domains = Vec::from_iter(interfaces.iter().zip(1..).map(|(nic, number)| {
            let spec = Some(DomainSpec { interfaces: vec![nic.clone()], ..DomainSpec::default() });
            let guest_metadata = Some(metadata(number));
            (
                Assignment { uid: uid(number), spec, guest_metadata, ..Assignment::default() },
                Guest::new(nic),
            )
        }));
        let move_all = |domains: &[(Assignment, Guest)]| {
            let mut node = Node::new();
            let neighbours = [("br0", 8), (&first, 9)]
                .map(|(bridge, number)| Node::tap(&uid(number), &nic(bridge)));
            for (assignment, guest) in domains {
                *guest.tap.lock() = None;
                node.assign(assignment, guest);
            }
            let ids = Vec::from_iter(domains.iter().map(|(_, guest)| guest.id()));
            assert_eq!(ids, ["1", "2", "3", "4"]);
            let mut frame = [0; 2048];
            for mut neighbour in &neighbours {
                while let Ok(length) = neighbour.read(&mut frame) {
                    let has_address = frame[..length].windows(4).any(|it| it == SERVICE.octets());
                    assert!(!has_address, "a request has reached the bridge");
                }
            }
            node
        };
        drop(move_all(&domains));
        let mut node = move_all(&domains);

        // Neither the request nor the response fits into one segment.
        let (assignment, guest) = &mut domains[2];
        let name = "n".repeat(2000);
        assignment.guest_metadata.as_mut().unwrap().host_name.clone_from(&name);
        node.assign(assignment, guest);
        let request = format!("GET /hetzner/v1/metadata/hostname HTTP/1.1\r\nX: {name}\r\n\r\n");
        assert_eq!(guest.request(&request, Duration::from_secs(20)).unwrap(), name);

        assignment.isolated = true;
        node.assign(assignment, guest);
        assert_eq!(domains[3].1.id(), "4");
        let refused = domains[2].1.request(ID, Duration::from_millis(300)).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::TimedOut);
    };
    std::thread::spawn(test).join().unwrap();
}
