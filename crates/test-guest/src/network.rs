//! Checks the network path. The guest has two interfaces on the same bridge.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV6, TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketType, socket};

use crate::{Result, context, read_text};

const SENDER: &str = "eth0";
const RECEIVER: &str = "eth1";
const TRANSFER_BYTES: usize = 4 << 20;
/// Longer than the 30 s for which a bridge with STP blocks a new port.
const TIMEOUT: Duration = Duration::from_secs(45);
const ARP_ATTEMPTS: usize = 10;
const ARP_INTERVAL: Duration = Duration::from_secs(1);
/// The EtherType, followed by the address types and lengths for IPv4 over Ethernet (RFC 826).
const ARP_HEADER: [u8; 8] = [8, 6, 0, 1, 8, 0, 6, 4];

fn attribute(interface: &str, name: &str) -> Result<String> {
    read_text(&format!("/sys/class/net/{interface}/{name}"))
}

fn number(interface: &str, name: &str) -> Result<u64> {
    attribute(interface, name)?.parse().map_err(context(name))
}

/// Gives each interface a link-local IPv6 address, and no other.
pub(crate) fn enable_interfaces() -> Result<()> {
    let write =
        |path: String, value: i32| std::fs::write(&path, value.to_string()).map_err(context(&path));
    for interface in [SENDER, RECEIVER] {
        for setting in ["accept_dad", "accept_ra"] {
            write(format!("/proc/sys/net/ipv6/conf/{interface}/{setting}"), 0)?;
        }
        write(format!("/sys/class/net/{interface}/flags"), libc::IFF_UP | libc::IFF_MULTICAST)?;
    }
    Ok(())
}

fn link_local_address(interface: &str) -> Result<Ipv6Addr> {
    // The kernel handles a link's change of state up to a second later.
    let start = Instant::now();
    while start.elapsed() < TIMEOUT {
        let table = read_text("/proc/net/if_inet6")?;
        let line = table.lines().find(|line| line.ends_with(interface));
        if let Some(bits) = line.and_then(|line| u128::from_str_radix(line.get(..32)?, 16).ok()) {
            return Ok(bits.into());
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Err(format!("{interface} has no link"))
}

/// Sends data from one interface to the other. A link-local address belongs to one interface, so
/// the data passes through both taps, the domain's firewall and the bridge.
pub(crate) fn check_transfer() -> Result<String> {
    let address = link_local_address(SENDER).and_then(|_| link_local_address(RECEIVER))?;
    let scoped = |interface| {
        number(interface, "ifindex").map(|index| SocketAddrV6::new(address, 5000, 0, index as u32))
    };
    let listener = TcpListener::bind(scoped(RECEIVER)?).map_err(context("listening"))?;
    let sender = connect(scoped(SENDER)?).map_err(context("no connection through the bridge"))?;
    let (receiver, _) = listener.accept().map_err(context("accepting"))?;

    let sent: Vec<u8> = (0..TRANSFER_BYTES as u32 / 4).flat_map(u32::to_le_bytes).collect();
    let (mtu, before) = (number(SENDER, "mtu")?, number(RECEIVER, "statistics/rx_bytes")?);
    let start = Instant::now();
    let received = transfer(sender, receiver, &sent)
        .map_err(context(format!("a transfer through the bridge with MTU {mtu} failed")))?;
    let megabits = TRANSFER_BYTES as f64 * 8e-6 / start.elapsed().as_secs_f64();
    if received != sent {
        return Err("data was corrupted on its way through the bridge".into());
    }
    if number(RECEIVER, "statistics/rx_bytes")? - before < TRANSFER_BYTES as u64 {
        return Err("the guest's kernel delivered the data without using the bridge".into());
    }
    Ok(format!("TCP through the bridge at {megabits:.0} Mbit/s, MTU {mtu}"))
}

fn connect(address: SocketAddrV6) -> io::Result<TcpStream> {
    let start = Instant::now();
    loop {
        match TcpStream::connect_timeout(&address.into(), Duration::from_secs(5)) {
            Err(_) if start.elapsed() < TIMEOUT => std::thread::sleep(Duration::from_secs(1)),
            result => return result,
        }
    }
}

fn transfer(mut sender: TcpStream, mut receiver: TcpStream, data: &[u8]) -> io::Result<Vec<u8>> {
    sender.set_write_timeout(Some(TIMEOUT))?;
    receiver.set_read_timeout(Some(TIMEOUT))?;
    let mut received = vec![0; data.len()];
    std::thread::scope(|scope| {
        // If sending fails, the receiver fails too.
        scope.spawn(move || sender.write_all(data));
        receiver.read_exact(&mut received)
    })?;
    Ok(received)
}

/// Uses ARP, because a gateway need not answer pings.
pub(crate) fn check_gateway(address: &str, gateway: &str) -> Result<String> {
    let octets = |text: &str| text.parse().map(|ip: Ipv4Addr| ip.octets()).map_err(context(text));
    let (own, target) = (octets(address)?, octets(gateway)?);
    let mac = attribute(SENDER, "address")?;
    let mac: Vec<u8> = mac.split(':').flat_map(|byte| u8::from_str_radix(byte, 16)).collect();
    let request = [&[0xff; 6][..], &mac, &ARP_HEADER, &[0, 1], &mac, &own, &[0; 6], &target];
    let mut socket = arp_socket(number(SENDER, "ifindex")?).map_err(context("packet socket"))?;
    for _ in 0..ARP_ATTEMPTS {
        let (start, mut frame) = (Instant::now(), [0; 42]);
        socket.write_all(&request.concat()).map_err(context("sending an ARP request"))?;
        while start.elapsed() < ARP_INTERVAL {
            let is_reply = socket.read(&mut frame).is_ok() && frame[20..22] == [0, 2];
            if is_reply && frame[28..32] == target && frame[38..] == own {
                return Ok(format!("{gateway} answered {address} in {:.1?}", start.elapsed()));
            }
        }
    }
    Err(format!("{gateway} answered none of {ARP_ATTEMPTS} ARP requests from {address}"))
}

fn arp_socket(interface_index: u64) -> io::Result<File> {
    let socket = socket(AddressFamily::PACKET, SocketType::RAW, None)?;
    set_socket_timeout(&socket, Timeout::Recv, Some(ARP_INTERVAL))?;
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ARP as u16).to_be(),
        sll_ifindex: interface_index as i32,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let length = size_of_val(&address) as u32;
    // SAFETY: the kernel reads `length` bytes of `address`.
    match unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) } {
        0 => Ok(socket.into()),
        _ => Err(io::Error::last_os_error()),
    }
}
