//! The WireGuard mesh that carries encrypted private networks.
//!
//! A node's address in the mesh follows from its public key, so nothing allocates these addresses.

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use drover_atomic_file::AtomicFile;

use super::WIREGUARD_PORT;
use super::links::WIREGUARD;
use super::plan::DesiredRouting;
use crate::net::tools::{WG, run};
use crate::state::state_entry::StateEntry;

/// A unique local prefix, followed in each address by the first bytes of the key.
const PREFIX: [u8; 4] = [0xfd, 0x64, 0x76, 0x72];
pub(super) const PREFIX_LENGTH: u8 = 32;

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
    /// `wg` is not installed, or the file is unusable.
    pub async fn load(state_dir: &Path, run_dir: &Path) -> Result<Self, String> {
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
                    "[Peer]\nPublicKey = {key}\nEndpoint = {endpoint}\nAllowedIPs = {inner}/128\n"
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_cached_public_key_is_used_until_the_key_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, cached) = (dir.path(), STANDARD.encode([1; 32]));
        let public = async || WireGuardKey::load(dir, dir).await.ok().map(|key| key.public);
        let path = StateEntry::WireGuardKey.path(dir);
        std::fs::write(&path, STANDARD.encode([2; 32])).unwrap();
        std::fs::write(cache_path(&path, dir).unwrap(), &cached).unwrap();
        assert_eq!(public().await.as_ref(), Some(&cached));
        std::fs::write(dir.join("other"), STANDARD.encode([3; 32])).unwrap();
        std::fs::rename(dir.join("other"), path).unwrap();
        assert_ne!(public().await, Some(cached));
    }
}
