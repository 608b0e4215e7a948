//! Receives the sockets for live migrations. A jailed VMM has no network, so the node agent passes
//! them in before it requests a migration. [`drover_vmm_api::sockets`] defines the protocol.

use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use drover_vmm_api::sockets::{ACK, read};
use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::UnixListener;

use super::VmmError;

/// The sockets most recently passed by the node agent.
#[derive(Debug, Default)]
pub struct PassedSockets {
    /// The VMM has no network access and cannot create sockets itself.
    is_needed: bool,
    /// The migration ID and its sockets.
    last: Mutex<(String, Vec<OwnedFd>)>,
}

impl PassedSockets {
    /// `is_needed`: the VMM cannot make sockets itself.
    pub fn new(is_needed: bool) -> Self {
        Self { is_needed, last: Mutex::default() }
    }

    /// Takes the sockets for `migration_id`. An empty list means that the VMM must create its own.
    ///
    /// # Errors
    /// Fails if none were passed and the VMM has no network access.
    pub(super) fn take(&self, migration_id: &str) -> Result<Vec<OwnedFd>, VmmError> {
        let mut last = self.last.lock();
        if last.0 == migration_id && !last.1.is_empty() {
            return Ok(std::mem::take(&mut last.1));
        }
        if self.is_needed {
            let reason = "the jailed VMM received no migration sockets from the node agent; the agent \
             may need an upgrade";
            return Err(VmmError::Failed(reason.into()));
        }
        Ok(Vec::new())
    }

    /// Receives sockets for as long as the process lives.
    pub async fn receive(&self, listener: UnixListener) {
        loop {
            let received = async {
                let (mut stream, _) = listener.accept().await?;
                let passed = stream.async_io(Interest::READABLE, || read(stream.as_fd())).await?;
                *self.last.lock() = passed;
                stream.write_all(&[ACK]).await
            };
            // Connections are served one at a time, and only root can connect.
            if let Err(error) = received.await {
                tracing::warn!(%error, "no sockets were received for a migration");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::sync::Arc;

    use drover_vmm_api::sockets::pass;

    use super::*;

    /// Passed sockets can be taken once, and only for their migration.
    #[tokio::test(flavor = "multi_thread")]
    async fn sockets_are_passed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sockets");
        let listener = UnixListener::bind(&path).unwrap();
        let passed = Arc::new(PassedSockets::new(true));
        let receiver = Arc::clone(&passed);
        tokio::spawn(async move { receiver.receive(listener).await });
        let peer = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = peer.local_addr().unwrap();
        let work = tokio::task::spawn_blocking(move || {
            let made = [TcpStream::connect(address).unwrap(), TcpStream::connect(address).unwrap()];
            pass(&path, "m1", &[made[0].as_fd(), made[1].as_fd()]).unwrap();
        });
        work.await.unwrap();
        assert!(passed.take("m2").is_err());
        let sockets = passed.take("m1").unwrap();
        assert_eq!(sockets.len(), 2);
        assert!(passed.take("m1").is_err());
        assert!(PassedSockets::default().take("m1").unwrap().is_empty());
        for (socket, text) in sockets.into_iter().zip([b"one", b"two"]) {
            TcpStream::from(socket).write_all(text).unwrap();
            let mut heard = [0; 3];
            peer.accept().unwrap().0.read_exact(&mut heard).unwrap();
            assert_eq!(&heard, text);
        }
    }
}
