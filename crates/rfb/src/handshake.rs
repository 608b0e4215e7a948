//! The RFB handshake: both sides exchange versions and agree on a security type, then the server
//! describes its framebuffer.

use tokio::io::{AsyncRead, AsyncReadExt};

use crate::message::read_array;
use crate::{Output, Password, PixelFormat, RfbError};

const VERSION: &[u8; 12] = b"RFB 003.008\n";
/// Security type None: the transport has already authenticated the viewer.
const NONE: u8 = 1;
/// Security type VNC Authentication, for a port that anybody on the machine can reach.
const PASSWORD: u8 = 2;
/// Maximum length of a string accepted from a server, in bytes.
const TEXT_BYTES_MAX: u32 = 4096;

/// The server's description of its framebuffer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerInit {
    /// Width in pixels.
    pub width: u16,
    /// Height in pixels.
    pub height: u16,
    /// The initial pixel format, which the viewer may override.
    pub format: PixelFormat,
    /// The window's title.
    pub name: String,
}

/// Performs the server side of the handshake, without a password.
///
/// # Errors
/// If the viewer disconnects or its protocol version is older than 3.8.
pub async fn accept(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut impl Output,
    init: &ServerInit,
) -> Result<(), RfbError> {
    offer(from, to, (NONE, "1, None")).await?;
    admit(from, to, init).await
}

/// Begins the server side of a handshake, and checks the viewer's password. The challenge must be
/// random. [`admit`] or [`refuse`] ends the handshake.
///
/// # Errors
/// As [`accept`], or the password is wrong.
pub async fn authenticate(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut impl Output,
    password: &Password,
    challenge: [u8; 16],
) -> Result<(), RfbError> {
    offer(from, to, (PASSWORD, "2, VNC Authentication")).await?;
    to.send(challenge.to_vec()).await?;
    if read_array(from).await? != password.response(challenge) {
        refuse(to, &RfbError::WrongPassword.to_string()).await?;
        return Err(RfbError::WrongPassword);
    }
    Ok(())
}

/// Exchanges versions, and offers one security type.
async fn offer(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut impl Output,
    (security, name): (u8, &'static str),
) -> Result<(), RfbError> {
    to.send(VERSION.to_vec()).await?;
    let version = read_array::<12>(from).await?;
    // Some viewers report 3.889 for 3.8.
    if version[..8] != VERSION[..8] || version[8..11] < VERSION[8..11] {
        let version = String::from_utf8_lossy(&version).trim_end().to_owned();
        return Err(RfbError::value("the viewer's version", version, "RFB 003.008"));
    }
    to.send(vec![1, security]).await?;
    let chosen = from.read_u8().await?;
    if chosen != security {
        return Err(RfbError::value("the viewer's security type", chosen, name));
    }
    Ok(())
}

/// Ends the handshake of an authenticated viewer.
///
/// # Errors
/// If the viewer disconnects.
pub async fn admit(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut impl Output,
    init: &ServerInit,
) -> Result<(), RfbError> {
    to.send(vec![0; 4]).await?;
    // The shared flag is ignored: other viewers always stay connected.
    from.read_u8().await?;
    let mut bytes = [init.width.to_be_bytes(), init.height.to_be_bytes()].concat();
    bytes.extend(init.format.encode());
    bytes.extend((init.name.len() as u32).to_be_bytes());
    bytes.extend(init.name.as_bytes());
    Ok(to.send(bytes).await?)
}

/// Rejects an authenticated viewer with a reason.
///
/// # Errors
/// If the viewer disconnects.
pub async fn refuse(to: &mut impl Output, reason: &str) -> Result<(), RfbError> {
    let length = (reason.len() as u32).to_be_bytes();
    Ok(to.send([&[0, 0, 0, 1][..], &length, reason.as_bytes()].concat()).await?)
}

/// Performs the client side of the handshake.
///
/// # Errors
/// If the server disconnects, rejects the viewer or requires a password.
pub async fn connect(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut impl Output,
) -> Result<ServerInit, RfbError> {
    connect_with(from, to, None).await
}

pub(crate) async fn connect_with(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut impl Output,
    password: Option<&Password>,
) -> Result<ServerInit, RfbError> {
    let version = read_array::<12>(from).await?;
    if version != *VERSION {
        let version = String::from_utf8_lossy(&version).trim_end().to_owned();
        return Err(RfbError::value("the server's version", version, "RFB 003.008"));
    }
    to.send(VERSION.to_vec()).await?;
    let count = from.read_u8().await?;
    if count == 0 {
        return Err(RfbError::Refused(read_text(from).await?));
    }
    let mut types = vec![0; count.into()];
    from.read_exact(&mut types).await?;
    match password {
        Some(password) if types.contains(&PASSWORD) => {
            to.send(vec![PASSWORD]).await?;
            let challenge = read_array(from).await?;
            to.send(password.response(challenge).to_vec()).await?;
        }
        _ if types.contains(&NONE) => to.send(vec![NONE]).await?,
        _ => {
            let types = format!("{types:?}");
            return Err(RfbError::value("the server's security types", types, "1, None"));
        }
    }
    if from.read_u32().await? != 0 {
        return Err(RfbError::Refused(read_text(from).await?));
    }
    to.send(vec![1]).await?;
    let (width, height) = (from.read_u16().await?, from.read_u16().await?);
    let format = PixelFormat::decode(&read_array(from).await?)?;
    Ok(ServerInit { width, height, format, name: read_text(from).await? })
}

async fn read_text(from: &mut (impl AsyncRead + Unpin)) -> Result<String, RfbError> {
    let length = from.read_u32().await?;
    if length > TEXT_BYTES_MAX {
        return Err(RfbError::value("the text length", length, "at most 4096"));
    }
    let mut text = vec![0; length as usize];
    from.read_exact(&mut text).await?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}
