//! Requests to the kernel's routing netlink. All calls block.
//!
//! This uses the packet crates that underlie `rtnetlink`, because taps are configured by blocking
//! code and `rtnetlink` is asynchronous.

use std::io;
use std::time::Duration;

use netlink_packet_core::{Emitable, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_sys::{Socket, SocketAddr};
use rustix::net::sockopt::{Timeout, set_socket_timeout};

const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Netlink(Socket);

impl Netlink {
    pub(super) fn open() -> io::Result<Self> {
        let socket = Socket::new(libc::NETLINK_ROUTE)?;
        set_socket_timeout(&socket, Timeout::Recv, Some(TIMEOUT))?;
        Ok(Self(socket))
    }

    /// A socket whose dumps the kernel filters by the request's fields. A node that runs BGP may have
    /// a million routes.
    pub(super) fn with_filters() -> io::Result<Self> {
        let netlink = Self::open()?;
        netlink.0.set_netlink_strict_chk(true)?;
        Ok(netlink)
    }

    /// Sends a request, and returns the messages of its response. `flags` must ask for an
    /// acknowledgement or a dump.
    pub(super) fn request(
        &self,
        message: RouteNetlinkMessage,
        flags: u16,
    ) -> io::Result<Vec<RouteNetlinkMessage>> {
        let mut message = NetlinkMessage::from(message);
        message.header.flags = NLM_F_REQUEST | flags;
        let mut bytes = Vec::new();
        message.emit(&mut bytes).map_err(io::Error::other)?;
        self.0.send_to(&bytes, &SocketAddr::new(0, 0), 0)?;
        let mut messages = Vec::new();
        loop {
            let (datagram, _) = self.0.recv_from_full()?;
            let mut rest = &datagram[..];
            while !rest.is_empty() {
                let answer = NetlinkMessage::<RouteNetlinkMessage>::deserialize(rest)
                    .map_err(io::Error::other)?;
                let length = (answer.header.length as usize).next_multiple_of(4);
                rest = rest.get(length..).unwrap_or_default();
                match answer.payload {
                    NetlinkPayload::Error(error) if !error.is_ack() => {
                        return Err(error.to_io());
                    }
                    NetlinkPayload::Error(_) | NetlinkPayload::Done(_) => return Ok(messages),
                    NetlinkPayload::InnerMessage(message) => messages.push(message),
                    _ => {}
                }
            }
        }
    }
}
