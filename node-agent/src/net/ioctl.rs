//! The ioctls that make taps and bridges.

use std::ffi::CString;
use std::fs::OpenOptions;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::net::{AddressFamily, SocketType, socket};

// <linux/sockios.h>
const SIOCBRADDBR: libc::c_ulong = 0x89a0;
const SIOCBRADDIF: libc::c_ulong = 0x89a2;
const SIOCBRDELIF: libc::c_ulong = 0x89a3;

/// The same flags as the VMM uses: no packet information prefix, and a virtio-net header on each
/// frame.
const TAP_FLAGS: libc::c_int = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR;

/// Creates a persistent tap.
pub(super) fn add_tap(name: &str, is_multi_queue: bool) -> io::Result<()> {
    persist_tap(name, is_multi_queue, true)
}

/// Removes a tap that is not in use. Succeeds if it does not exist.
pub(super) fn remove_tap(name: &str, is_multi_queue: bool) -> io::Result<()> {
    if index(name).is_err() {
        return Ok(());
    }
    persist_tap(name, is_multi_queue, false)
}

fn persist_tap(name: &str, is_multi_queue: bool, persist: bool) -> io::Result<()> {
    let tun = OpenOptions::new().read(true).write(true).open("/dev/net/tun")?;
    let mut request = request(name)?;
    let queues = if is_multi_queue { libc::IFF_MULTI_QUEUE } else { 0 };
    request.ifr_ifru.ifru_flags = (TAP_FLAGS | queues) as libc::c_short;
    // SAFETY: TUNSETIFF reads and writes the ifreq behind the pointer, which lives on this stack.
    check(unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })?;
    // SAFETY: TUNSETPERSIST takes its argument as a number, not as a pointer.
    check(unsafe {
        libc::ioctl(tun.as_raw_fd(), libc::TUNSETPERSIST, libc::c_ulong::from(persist))
    })
}

/// Creates a bridge. Succeeds if it already exists.
pub(super) fn add_bridge(name: &str) -> io::Result<()> {
    let socket = control()?;
    // Validate the name.
    let _ = request(name)?;
    let name = CString::new(name)?;
    // SAFETY: SIOCBRADDBR reads a string of at most IFNAMSIZ bytes, which `name` is.
    let result = check(unsafe { libc::ioctl(socket.as_raw_fd(), SIOCBRADDBR, name.as_ptr()) });
    match result {
        Err(err) if err.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

/// Makes `name` a port of `bridge`.
pub(super) fn join_bridge(bridge: &str, name: &str) -> io::Result<()> {
    change_port(SIOCBRADDIF, bridge, name)
}

/// Removes port `name` from `bridge`.
pub(super) fn leave_bridge(bridge: &str, name: &str) -> io::Result<()> {
    change_port(SIOCBRDELIF, bridge, name)
}

fn change_port(code: libc::c_ulong, bridge: &str, name: &str) -> io::Result<()> {
    let mut request = request(bridge)?;
    request.ifr_ifru.ifru_ifindex = index(name)?;
    call(code, &mut request)
}

/// The addresses of the interfaces whose names satisfy `is_wanted`.
pub(super) fn addresses(is_wanted: impl Fn(&str) -> bool) -> io::Result<Vec<IpAddr>> {
    let all = named_addresses()?.into_iter();
    Ok(all.filter(|(name, _)| is_wanted(name)).map(|(_, address)| address).collect())
}

/// The names of the interfaces that have this address.
pub(super) fn interfaces_with(address: IpAddr) -> io::Result<Vec<String>> {
    let all = named_addresses()?.into_iter();
    Ok(all.filter(|(_, own)| *own == address).map(|(name, _)| name).collect())
}

pub(super) fn named_addresses() -> io::Result<Vec<(String, IpAddr)>> {
    let mut list = std::ptr::null_mut();
    // SAFETY: getifaddrs stores a valid list in the pointer, or fails.
    check(unsafe { libc::getifaddrs(&raw mut list) })?;
    let (mut addresses, mut next) = (Vec::new(), list.cast_const());
    // SAFETY: the entries, their names and addresses live until the list is freed.
    while let Some(entry) = unsafe { next.as_ref() } {
        next = entry.ifa_next.cast_const();
        // SAFETY: as above; the family says which structure it is.
        unsafe {
            let name = || std::ffi::CStr::from_ptr(entry.ifa_name).to_string_lossy().into_owned();
            if entry.ifa_addr.is_null() {
                continue;
            }
            match libc::c_int::from((*entry.ifa_addr).sa_family) {
                libc::AF_INET => {
                    let address = entry.ifa_addr.cast::<libc::sockaddr_in>().read_unaligned();
                    let octets = address.sin_addr.s_addr.to_ne_bytes();
                    addresses.push((name(), IpAddr::from(octets)));
                }
                libc::AF_INET6 => {
                    let address = entry.ifa_addr.cast::<libc::sockaddr_in6>().read_unaligned();
                    addresses.push((name(), IpAddr::from(address.sin6_addr.s6_addr)));
                }
                _ => {}
            }
        }
    }
    // SAFETY: the list is not used any more.
    unsafe { libc::freeifaddrs(list) };
    Ok(addresses)
}

/// Sets IFF_UP.
pub(super) fn set_up(name: &str) -> io::Result<()> {
    change_flags(name, |flags| flags | libc::IFF_UP as libc::c_short)
}

/// Clears IFF_UP.
pub(super) fn set_down(name: &str) -> io::Result<()> {
    change_flags(name, |flags| flags & !(libc::IFF_UP as libc::c_short))
}

fn change_flags(name: &str, change: fn(libc::c_short) -> libc::c_short) -> io::Result<()> {
    let mut request = request(name)?;
    call(libc::SIOCGIFFLAGS, &mut request)?;
    // SAFETY: SIOCGIFFLAGS has just filled this member of the union.
    let flags = unsafe { request.ifr_ifru.ifru_flags };
    request.ifr_ifru.ifru_flags = change(flags);
    call(libc::SIOCSIFFLAGS, &mut request)
}

/// The MTU in bytes.
pub(super) fn mtu(name: &str) -> io::Result<i32> {
    let mut request = request(name)?;
    call(libc::SIOCGIFMTU, &mut request)?;
    // SAFETY: SIOCGIFMTU has just filled this member of the union.
    Ok(unsafe { request.ifr_ifru.ifru_mtu })
}

/// Sets the MTU in bytes.
pub(super) fn set_mtu(name: &str, mtu: i32) -> io::Result<()> {
    let mut request = request(name)?;
    request.ifr_ifru.ifru_mtu = mtu;
    call(libc::SIOCSIFMTU, &mut request)
}

/// Sets the Ethernet address.
pub(super) fn set_mac(name: &str, mac: [u8; 6]) -> io::Result<()> {
    let mut request = request(name)?;
    // SAFETY: all zero is a valid sockaddr.
    let mut address: libc::sockaddr = unsafe { std::mem::zeroed() };
    address.sa_family = libc::ARPHRD_ETHER;
    for (to, from) in address.sa_data.iter_mut().zip(mac) {
        *to = from as libc::c_char;
    }
    request.ifr_ifru.ifru_hwaddr = address;
    call(libc::SIOCSIFHWADDR, &mut request)
}

/// The names of all interfaces of this network namespace.
pub(super) fn interfaces() -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir("/sys/class/net")? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    Ok(names)
}

/// Whether one of the host's loopback interfaces has the address.
pub(super) fn is_on_loopback(address: IpAddr) -> io::Result<bool> {
    let mut first: *mut libc::ifaddrs = std::ptr::null_mut();
    // SAFETY: getifaddrs writes the list's first entry, or null, to the pointer.
    check(unsafe { libc::getifaddrs(&raw mut first) })?;
    let mut found = false;
    let mut next = first;
    while !next.is_null() {
        // SAFETY: `next` is an entry of the list, which is freed only below.
        let entry = unsafe { &*next };
        let is_loopback = entry.ifa_flags & libc::IFF_LOOPBACK as libc::c_uint != 0;
        // SAFETY: `ifa_addr` is null or a socket address of its family.
        found |= is_loopback && unsafe { ip_of(entry.ifa_addr) } == Some(address);
        next = entry.ifa_next;
    }
    // SAFETY: `first` comes from getifaddrs and is freed once.
    unsafe { libc::freeifaddrs(first) };
    Ok(found)
}

/// # Safety
/// `address` is null or points to a socket address as large as its family says.
unsafe fn ip_of(address: *const libc::sockaddr) -> Option<IpAddr> {
    if address.is_null() {
        return None;
    }
    // SAFETY: every socket address begins with its family, which says what it is.
    unsafe {
        match libc::c_int::from((*address).sa_family) {
            libc::AF_INET => {
                let address = &*address.cast::<libc::sockaddr_in>();
                Some(IpAddr::from(address.sin_addr.s_addr.to_ne_bytes()))
            }
            libc::AF_INET6 => {
                let address = &*address.cast::<libc::sockaddr_in6>();
                Some(IpAddr::from(address.sin6_addr.s6_addr))
            }
            _ => None,
        }
    }
}

pub(super) fn index(name: &str) -> io::Result<libc::c_int> {
    let mut request = request(name)?;
    call(libc::SIOCGIFINDEX, &mut request)?;
    // SAFETY: SIOCGIFINDEX has just filled this member of the union.
    Ok(unsafe { request.ifr_ifru.ifru_ifindex })
}

fn request(name: &str) -> io::Result<libc::ifreq> {
    // SAFETY: all zero is a valid ifreq.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    let bytes = name.as_bytes();
    if bytes.is_empty() || bytes.len() >= request.ifr_name.len() || bytes.contains(&0) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "an interface name must have 1 to 15 characters",
        ));
    }
    for (to, from) in request.ifr_name.iter_mut().zip(bytes) {
        *to = *from as libc::c_char;
    }
    Ok(request)
}

fn call(code: libc::c_ulong, request: &mut libc::ifreq) -> io::Result<()> {
    let socket = control()?;
    // SAFETY: all codes used here read and write one ifreq, which `request` is.
    check(unsafe { libc::ioctl(socket.as_raw_fd(), code, std::ptr::from_mut(request)) })
}

fn control() -> io::Result<OwnedFd> {
    Ok(socket(AddressFamily::INET, SocketType::DGRAM, None)?)
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
