//! The RFB protocol 3.8 (VNC, RFC 6143), used between a domain's screen and its viewers.
//!
//! - [`handshake`] opens a connection, as client or server.
//! - [`ClientMessage`] is a message from the viewer after the handshake.
//! - [`Encoder`] builds a server's framebuffer updates.
//! - [`Viewer`] is a minimal client that takes screenshots and sends key and pointer events.
//!
//! The VMM serves a running guest's screen, and the agent a stopped one's. All input is validated,
//! because neither side trusts the other.

use std::io;

use tokio::io::{AsyncWrite, AsyncWriteExt};

mod encode;
mod format;
#[cfg(test)]
mod fuzz;
pub mod handshake;
mod message;
mod password;
mod viewer;

pub use encode::Encoder;
pub use format::PixelFormat;
pub use message::{ClientMessage, Rectangle, button, encoding};
pub use password::Password;
pub use viewer::{Picture, Viewer};

/// An error that ends a connection.
#[derive(Debug, thiserror::Error)]
pub enum RfbError {
    /// The connection failed or was closed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The peer sent an invalid value.
    #[error("{field} is {value}; accepted: {accepted}")]
    Value {
        /// The protocol field.
        field: &'static str,
        /// The received value.
        value: String,
        /// A description of the accepted values.
        accepted: &'static str,
    },
    /// The viewer does not know the password.
    #[error("wrong password")]
    WrongPassword,
    /// The server refused the viewer.
    #[error("the VNC server rejected the connection: {0}")]
    Refused(String),
}

impl RfbError {
    pub(crate) fn value(
        field: &'static str,
        value: impl std::fmt::Display,
        accepted: &'static str,
    ) -> Self {
        Self::Value { field, value: value.to_string(), accepted }
    }
}

/// A sink for bytes sent to the peer.
pub trait Output: Send {
    /// Sends bytes, waiting for buffer space if necessary.
    fn send(&mut self, bytes: Vec<u8>) -> impl Future<Output = io::Result<()>> + Send;
}

impl<W: AsyncWrite + Unpin + Send> Output for W {
    async fn send(&mut self, bytes: Vec<u8>) -> io::Result<()> {
        self.write_all(&bytes).await
    }
}
