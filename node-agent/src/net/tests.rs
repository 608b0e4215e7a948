//! Tests of tap names, and of real taps and bridges in a private network namespace.

use super::*;
use std::process::Command;

const UID: &str = "4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11";
const SAME_PREFIX: &str = "4d8e0f0e-0000-4d3b-8f1e-0c6f7a9b2d22";

#[test]
fn tap_names_fit_the_length_limit_and_are_recognised() {
    let name = tap_name(UID, 3);
    assert_eq!(name, "dv4d8e0f0e-3");
    assert!(name.len() <= 15);
    assert_eq!(uid_part(&name), Some("4d8e0f0e"));
    for other in
        ["eth0", "br0", "dv", "dv-0", "dv4d8e0f0e", "dv4d8e0f0e-", "dv4d8e0f0-0", "dvzzzzzzzz-0"]
    {
        assert_eq!(uid_part(other), None, "{other}");
    }
}

#[test]
fn a_port_never_gives_the_bridge_its_address() {
    assert_eq!(port_mac("52:54:00:12:34:56"), Some([0xfe, 0x54, 0, 0x12, 0x34, 0x56]));
    assert_eq!(port_mac("nonsense"), None);
}

/// Moves this thread into private network and mount namespaces with a fresh /sys. Needs root.
pub(crate) fn own_network() {
    // SAFETY: unshare changes the calling thread only, which is this test's own.
    let result = unsafe { libc::unshare(libc::CLONE_NEWNET | libc::CLONE_NEWNS | libc::CLONE_FS) };
    assert_eq!(result, 0, "{}", io::Error::last_os_error());
    for arguments in [["--make-rprivate", "/"].as_slice(), &["-t", "sysfs", "sysfs", "/sys"]] {
        assert!(Command::new("mount").args(arguments).status().unwrap().success());
    }
    // A new bridge sends IGMP reports at random moments of its first second. Tests that count
    // frames would count them.
    fs::write("/proc/sys/net/ipv4/igmp_link_local_mcast_reports", "0").unwrap();
}

fn interface(bridge: &str) -> NetworkInterface {
    NetworkInterface {
        mac: "52:54:00:12:34:56".into(),
        bridge: bridge.into(),
        ..NetworkInterface::default()
    }
}

fn read(name: &str, what: &str) -> String {
    fs::read_to_string(attribute(name, what)).unwrap().trim().to_owned()
}

/// Taps are created, attached with the bridge's MTU, found again after an agent restart while open,
/// never shared between domains, and removed.
#[test]
#[ignore = "needs root, for network namespaces"]
fn taps_are_created_and_removed_with_their_domain() {
    std::thread::spawn(|| {
        own_network();
        ensure_bridge("br0").unwrap();
        ensure_bridge("br0").unwrap();
        ioctl::set_mtu("br0", 1400).unwrap();
        let two = [interface(""), interface("br0")];
        let names = ensure_taps(UID, &two, "br0", "host1", &[]).unwrap();
        assert_eq!(names, ["dv4d8e0f0e-0", "dv4d8e0f0e-1"]);
        assert_eq!(bridge_mtus(), [("br0".to_owned(), 1400)].into());
        for name in &names {
            assert_eq!(bridge_of(name).as_deref(), Some("br0"));
            assert_eq!(read(name, "mtu"), "1400");
            assert_eq!(read(name, "ifalias"), UID);
            assert_eq!(read(name, "address"), "fe:54:00:12:34:56");
        }

        // As the VMM opens it: by name, with the same flags.
        let tun = open_tap(&names[0]);
        assert_eq!(ensure_taps(UID, &two, "br0", "host1", &[]).unwrap(), names);
        assert!(remove_taps(UID).is_err(), "a tap that is open is not removed");
        drop(tun);

        let err = ensure_taps(SAME_PREFIX, &two[..1], "br0", "host1", &[]).unwrap_err().to_string();
        assert!(err.contains(UID), "{err}");
        remove_taps(SAME_PREFIX).unwrap();
        assert!(exists(&names[0]), "another domain's taps are left alone");

        let err =
            ensure_taps(UID, &[interface("br7")], "br0", "host1", &[]).unwrap_err().to_string();
        assert_eq!(err, "interfaces[0].bridge: br7: no such bridge on node host1");

        assert!(remove_leftover_taps(&[UID.to_owned()]).unwrap().is_empty());
        // One or both taps remain. Retry, since a child forked by another test may hold the
        // descriptor until exec.
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while let Err(err) = remove_taps(UID) {
            assert!(std::time::Instant::now() < deadline, "{err}");
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        assert!(!exists(&names[0]) && !exists(&names[1]));
        remove_taps(UID).unwrap();

        ensure_taps(UID, &two[..1], "br0", "host1", &[]).unwrap();
        assert_eq!(remove_leftover_taps(&[]).unwrap(), ["dv4d8e0f0e-0"]);
        assert!(exists("br0") && exists("lo"));

        let err = ensure_bridge("lo").unwrap_err().to_string();
        assert!(err.starts_with("--bridge: interface lo is not a bridge"), "{err}");
    })
    .join()
    .unwrap();
}

/// A tap held open, as a VMM does.
pub(super) fn open_tap(name: &str) -> fs::File {
    use std::os::fd::AsRawFd;
    let tun = fs::OpenOptions::new().read(true).write(true).open("/dev/net/tun").unwrap();
    // SAFETY: all zero is a valid ifreq.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    request.ifr_ifru.ifru_flags =
        (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
    // SAFETY: TUNSETIFF reads and writes the ifreq behind the pointer.
    while unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } != 0 {
        // A child that another test has forked holds the descriptor that created the tap until exec.
        let error = io::Error::last_os_error();
        let is_busy = error.raw_os_error() == Some(libc::EBUSY);
        assert!(is_busy && std::time::Instant::now() < deadline, "{error}");
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    tun
}
