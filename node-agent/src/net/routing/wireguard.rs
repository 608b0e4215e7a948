//! The WireGuard mesh that carries encrypted private networks.
//!
//! A node's address in the mesh follows from its public key, so nothing allocates these addresses.

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use drover_atomic_file::AtomicFile;

use super::WIREGUARD_PORT;
use super::links::{WIREGUARD, probe_wireguard};
use super::plan::DesiredRouting;
use crate::net::tools::{WG, run};
use crate::state::state_entry::StateEntry;

/// A unique local prefix, followed in each address by the first bytes of the key.
const PREFIX: [u8; 4] = [0xfd, 0x64, 0x76, 0x72];
pub(super) const PREFIX_LENGTH: u8 = 32;
/// With a keepalive, a node begins the handshake as soon as it has a new peer. Otherwise a peer whose
/// first attempt came too early would wait 5 s.
const KEEPALIVE_SECONDS: u64 = 60;
/// A session that is in use is renewed after 120 s, and expires after 180 s.
const HANDSHAKE_SECONDS_MAX: u64 = 180 + 2 * KEEPALIVE_SECONDS;

/// The node's WireGuard key, in base64.
#[derive(Clone)]
pub struct WireGuardKey {
    private: String,
    /// The part that other nodes get.
    pub public: String,
}

impl fmt::Debug for WireGuardKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WireGuardKey").field("public", &self.public).finish_non_exhaustive()
    }
}

impl WireGuardKey {
    /// Reads the key in the state directory, after creating it if there is none.
    ///
    /// # Errors
    /// `wg` is not installed, the file is unusable, or the kernel has no WireGuard. A node with a key
    /// would receive domains whose networks it cannot connect.
    pub async fn load(state_dir: &Path, run_dir: &Path) -> Result<Self, String> {
        let key = Self::read(state_dir, run_dir).await?;
        let probe = tokio::task::spawn_blocking(probe_wireguard).await;
        let probe = probe.map_err(|error| error.to_string())?;
        probe.map(|()| key).map_err(|error| format!("cannot create a WireGuard device: {error}"))
    }

    async fn read(state_dir: &Path, run_dir: &Path) -> Result<Self, String> {
        let path = StateEntry::WireGuardKey.path(state_dir);
        let failed = |error: std::io::Error| format!("{}: {error}", path.display());
        if !path.exists() {
            let key = run(WG, &["genkey"], "").await?;
            AtomicFile::new(&path).write(key).map_err(failed)?;
        }
        let private = std::fs::read_to_string(&path).map_err(failed)?.trim().to_owned();
        let cache = cache_path(&path, run_dir).map_err(failed)?;
        let cached = std::fs::read_to_string(&cache).ok().filter(|key| address(key).is_some());
        if let Some(public) = cached {
            return Ok(Self { private, public });
        }
        let public = run(WG, &["pubkey"], &private).await?;
        let public = String::from_utf8_lossy(&public).trim().to_owned();
        // After a failure, the next start runs `wg` again.
        let _ = drover_storage::create_dir(run_dir).map(|()| std::fs::write(cache, &public));
        Ok(Self { private, public })
    }

    /// The device's configuration, with the nodes that share an encrypted network with this one.
    pub(super) fn configuration(&self, desired: &DesiredRouting) -> String {
        let mut text =
            format!("[Interface]\nPrivateKey = {}\nListenPort = {WIREGUARD_PORT}\n", self.private);
        let overlays = desired.overlays.overlays.iter().filter(|overlay| overlay.encrypted);
        for id in BTreeSet::from_iter(overlays.flat_map(|overlay| &overlay.nodes)) {
            let key = desired.peers.nodes.get(id).map_or("", |peer| &peer.wireguard_key);
            if let (Some(inner), Some(outer)) = (address(key), desired.address_of(id)) {
                let endpoint = SocketAddr::new(outer, WIREGUARD_PORT);
                let _ = write!(
                    text,
                    "[Peer]\nPublicKey = {key}\nEndpoint = {endpoint}\nAllowedIPs = {inner}/128\n\
                     PersistentKeepalive = {KEEPALIVE_SECONDS}\n"
                );
            }
        }
        text
    }
}

/// The file that keeps the public half of this version of the key until the next boot. The session
/// waits for it, and starting `wg` can take seconds on an overloaded host.
fn cache_path(key: &Path, run_dir: &Path) -> std::io::Result<PathBuf> {
    let file = key.metadata()?;
    Ok(run_dir.join(format!("wireguard-{}-{}.{}.pub", file.ino(), file.ctime(), file.ctime_nsec())))
}

/// The address in the mesh of the node with this public key. `None` if it is not a valid key.
pub(super) fn address(public_key: &str) -> Option<IpAddr> {
    let key = <[u8; 32]>::try_from(STANDARD.decode(public_key).ok()?).ok()?;
    <[u8; 16]>::try_from([&PREFIX, &key[..12]].concat()).ok().map(IpAddr::from)
}

/// Applies a configuration. The sessions with unchanged peers continue.
pub(super) async fn configure(configuration: &str) -> Result<(), String> {
    run(WG, &["syncconf", WIREGUARD, "/dev/stdin"], configuration).await.map(drop)
}

/// The ids of the peers without a recent handshake: they are down, or the port is closed.
pub(super) async fn silent_peers(desired: &DesiredRouting) -> Vec<String> {
    if !crate::net::exists(WIREGUARD) {
        return Vec::new();
    }
    let listed = run(WG, &["show", WIREGUARD, "latest-handshakes"], "").await.unwrap_or_default();
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let listed = String::from_utf8_lossy(&listed);
    let keys = silent_keys(&listed, now);
    let nodes = desired.peers.nodes.iter();
    nodes.filter(|(_, end)| keys.contains(&*end.wireguard_key)).map(|(id, _)| id.clone()).collect()
}

/// Each line has a public key and the Unix time of its last handshake, which is 0 before the first.
fn silent_keys(listed: &str, now: u64) -> BTreeSet<&str> {
    let is_old = |time: &str| {
        time.parse().is_ok_and(|time: u64| now.saturating_sub(time) > HANDSHAKE_SECONDS_MAX)
    };
    let lines = listed.lines().filter_map(|line| line.split_once('\t'));
    lines.filter(|(_, time)| is_old(time)).map(|(key, _)| key).collect()
}

#[cfg(test)]
mod tests {
    use drover_proto::agent::v1::Overlay;

    use super::super::RoutingConfig;
    use super::*;

    #[test]
    fn a_peer_without_a_recent_handshake_is_silent() {
        let listed = "never=\t0\nrecent=\t1799999900\nold=\t1799999000\n";
        assert_eq!(silent_keys(listed, 1_800_000_000), ["never=", "old="].into());
    }

    #[test]
    fn the_device_takes_the_frames_of_a_network_that_was_encrypted_later() {
        let config = RoutingConfig {
            uplinks: Vec::new(),
            management_networks: Vec::new(),
            tunnel_address: [192, 0, 2, 1].into(),
            wireguard_key: None,
            state_file: PathBuf::new(),
        };
        let mut desired =
            DesiredRouting { guest_mtus: [(7, 1370), (8, 1450)].into(), ..Default::default() };
        for (is_converted, expected) in [(false, (1440, 1500)), (true, (1520, 1580))] {
            let overlay = |(vni, encrypted)| Overlay { vni, encrypted, nodes: Vec::new() };
            desired.overlays.overlays = [(7, true), (8, is_converted)].map(overlay).into();
            assert_eq!(
                (config.wireguard_mtu(1500, &desired), config.needed_mtu(&desired)),
                expected
            );
        }
    }

    #[tokio::test]
    async fn the_cached_public_key_is_used_until_the_key_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, cached) = (dir.path(), STANDARD.encode([1; 32]));
        let public = async || WireGuardKey::read(dir, dir).await.ok().map(|key| key.public);
        let path = StateEntry::WireGuardKey.path(dir);
        std::fs::write(&path, STANDARD.encode([2; 32])).unwrap();
        std::fs::write(cache_path(&path, dir).unwrap(), &cached).unwrap();
        assert_eq!(public().await.as_ref(), Some(&cached));
        std::fs::write(dir.join("other"), STANDARD.encode([3; 32])).unwrap();
        std::fs::rename(dir.join("other"), path).unwrap();
        assert_ne!(public().await, Some(cached));
    }
}
