//! Client-to-server messages, sent after the handshake.

use tokio::io::{AsyncRead, AsyncReadExt};

use crate::{PixelFormat, RfbError};

/// Encoding numbers. Negative ones are pseudo-encodings, which advertise viewer capabilities.
pub mod encoding {
    /// Uncompressed pixels.
    pub const RAW: i32 = 0;
    /// Palette and zlib compression.
    pub const TIGHT: i32 = 7;
    /// Framebuffer resize notifications.
    pub const DESKTOP_SIZE: i32 = -223;
    /// The shape of the cursor that the viewer draws.
    pub const CURSOR: i32 = -239;
    /// QEMU extended key events, which carry layout-independent scan codes.
    pub const EXTENDED_KEYS: i32 = -258;
}

/// The bits of a pointer event's buttons.
pub mod button {
    /// The left button.
    pub const LEFT: u8 = 1;
    /// The middle button.
    pub const MIDDLE: u8 = 1 << 1;
    /// The right button.
    pub const RIGHT: u8 = 1 << 2;
    /// Pressed and released for each step of the wheel away from the user.
    pub const WHEEL_UP: u8 = 1 << 3;
    /// Pressed and released for each step of the wheel towards the user.
    pub const WHEEL_DOWN: u8 = 1 << 4;
}

/// Maximum number of encodings that a viewer may list.
const ENCODINGS_MAX: u16 = 1024;

/// Message type numbers.
mod kind {
    pub(super) const SET_PIXEL_FORMAT: u8 = 0;
    pub(super) const SET_ENCODINGS: u8 = 2;
    pub(super) const UPDATE_REQUEST: u8 = 3;
    pub(super) const KEY: u8 = 4;
    pub(super) const POINTER: u8 = 5;
    pub(super) const CUT_TEXT: u8 = 6;
    pub(super) const QEMU: u8 = 255;
}
/// Extended key event, the only supported QEMU message subtype.
const QEMU_KEY: u8 = 0;

/// A part of the screen, in pixels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rectangle {
    /// Offset from the left edge.
    pub x: u16,
    /// Offset from the top edge.
    pub y: u16,
    /// Width in pixels.
    pub width: u16,
    /// Height in pixels.
    pub height: u16,
}

impl Rectangle {
    /// The whole screen, whatever its size.
    pub const ALL: Self = Self { x: 0, y: 0, width: u16::MAX, height: u16::MAX };

    /// The empty rectangle.
    pub const NONE: Self = Self { x: 0, y: 0, width: 0, height: 0 };

    /// Clips the rectangle to a screen of this size; `None` if nothing remains.
    pub fn within(self, (width, height): (u16, u16)) -> Option<Self> {
        let width = width.checked_sub(self.x)?.min(self.width);
        let height = height.checked_sub(self.y)?.min(self.height);
        (width > 0 && height > 0).then_some(Self { width, height, ..self })
    }

    pub(crate) fn encode(self) -> [u8; 8] {
        let mut bytes = [0; 8];
        for (to, number) in bytes.chunks_mut(2).zip([self.x, self.y, self.width, self.height]) {
            to.copy_from_slice(&number.to_be_bytes());
        }
        bytes
    }

    pub(crate) fn decode(bytes: &[u8; 8]) -> Self {
        let number = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
        Self { x: number(0), y: number(2), width: number(4), height: number(6) }
    }
}

/// A client-to-server message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientMessage {
    /// Sets the pixel format of subsequent updates.
    SetPixelFormat(PixelFormat),
    /// The encodings that the viewer supports, in order of preference.
    SetEncodings(Vec<i32>),
    /// Requests a full or incremental framebuffer update.
    UpdateRequest {
        /// Only what has changed; wait for a change if there is none.
        incremental: bool,
        /// The requested area.
        area: Rectangle,
    },
    /// A key is pressed or released.
    Key {
        /// True for a press, false for a release.
        down: bool,
        /// The X11 keysym.
        symbol: u32,
        /// The physical key, if the viewer sends it: scan code set 1, with 0x80 for the prefix
        /// 0xe0.
        scan_code: Option<u32>,
    },
    /// The pointer has moved, or its buttons have changed.
    Pointer {
        /// Pixels from the left edge.
        x: u16,
        /// Pixels from the top edge.
        y: u16,
        /// The [`button`]s that are down.
        buttons: u8,
    },
    /// Clipboard text from the viewer. Discarded.
    CutText,
}

impl ClientMessage {
    /// Reads the next message. Not cancel-safe: dropping the future loses the bytes already read.
    ///
    /// # Errors
    /// If the connection ends, or the message is unknown or invalid.
    pub async fn read(from: &mut (impl AsyncRead + Unpin)) -> Result<Self, RfbError> {
        match from.read_u8().await? {
            kind::SET_PIXEL_FORMAT => {
                let [_, _, _, format @ ..] = read_array::<19>(from).await?;
                Ok(Self::SetPixelFormat(PixelFormat::decode(&format)?))
            }
            kind::SET_ENCODINGS => {
                from.read_u8().await?;
                let count = from.read_u16().await?;
                if count > ENCODINGS_MAX {
                    return Err(RfbError::value("number-of-encodings", count, "at most 1024"));
                }
                let mut encodings = Vec::new();
                for _ in 0..count {
                    encodings.push(from.read_i32().await?);
                }
                Ok(Self::SetEncodings(encodings))
            }
            kind::UPDATE_REQUEST => {
                let [incremental, area @ ..] = read_array::<9>(from).await?;
                let area = Rectangle::decode(&area);
                Ok(Self::UpdateRequest { incremental: incremental != 0, area })
            }
            kind::KEY => {
                let down = from.read_u8().await? != 0;
                from.read_u16().await?;
                Ok(Self::Key { down, symbol: from.read_u32().await?, scan_code: None })
            }
            kind::POINTER => {
                let buttons = from.read_u8().await?;
                Ok(Self::Pointer { x: from.read_u16().await?, y: from.read_u16().await?, buttons })
            }
            kind::CUT_TEXT => {
                read_array::<3>(from).await?;
                // A negative length marks the extended clipboard format; its absolute value is the
                // length.
                let length = from.read_i32().await?.unsigned_abs();
                let skipped =
                    tokio::io::copy(&mut from.take(length.into()), &mut tokio::io::sink()).await?;
                if skipped < length.into() {
                    return Err(std::io::Error::from(std::io::ErrorKind::UnexpectedEof).into());
                }
                Ok(Self::CutText)
            }
            kind::QEMU => {
                let message = from.read_u8().await?;
                if message != QEMU_KEY {
                    return Err(RfbError::value(
                        "the QEMU message subtype",
                        message,
                        "0 (key event)",
                    ));
                }
                let down = from.read_u16().await? != 0;
                let symbol = from.read_u32().await?;
                Ok(Self::Key { down, symbol, scan_code: Some(from.read_u32().await?) })
            }
            other => Err(RfbError::value("message-type", other, "0, 2 to 6, and 255")),
        }
    }

    /// Encodes the message.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::SetPixelFormat(format) => {
                [&[kind::SET_PIXEL_FORMAT, 0, 0, 0][..], &format.encode()].concat()
            }
            Self::SetEncodings(encodings) => {
                let mut bytes = vec![kind::SET_ENCODINGS, 0];
                bytes.extend((encodings.len() as u16).to_be_bytes());
                bytes.extend(encodings.iter().flat_map(|number| number.to_be_bytes()));
                bytes
            }
            Self::UpdateRequest { incremental, area } => {
                [&[kind::UPDATE_REQUEST, (*incremental).into()][..], &area.encode()].concat()
            }
            Self::Key { down, symbol, scan_code: None } => {
                [&[kind::KEY, (*down).into(), 0, 0][..], &symbol.to_be_bytes()].concat()
            }
            Self::Key { down, symbol, scan_code: Some(code) } => {
                let begin = [kind::QEMU, QEMU_KEY, 0, (*down).into()];
                [&begin[..], &symbol.to_be_bytes(), &code.to_be_bytes()].concat()
            }
            Self::Pointer { x, y, buttons } => {
                [[kind::POINTER, *buttons], x.to_be_bytes(), y.to_be_bytes()].concat()
            }
            Self::CutText => vec![kind::CUT_TEXT, 0, 0, 0, 0, 0, 0, 0],
        }
    }
}

pub(crate) async fn read_array<const N: usize>(
    from: &mut (impl AsyncRead + Unpin),
) -> std::io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes).await?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_round_trip() {
        let area = Rectangle { x: 1, y: 2, width: 300, height: 400 };
        let messages = [
            ClientMessage::SetPixelFormat(PixelFormat::XRGB),
            ClientMessage::SetEncodings(vec![encoding::TIGHT, encoding::DESKTOP_SIZE]),
            ClientMessage::UpdateRequest { incremental: true, area },
            ClientMessage::Key { down: true, symbol: 0xff0d, scan_code: None },
            ClientMessage::Key { down: false, symbol: 0x61, scan_code: Some(0x1e) },
            ClientMessage::Pointer { x: 300, y: 2, buttons: button::RIGHT },
            ClientMessage::CutText,
        ];
        let bytes: Vec<u8> = messages.iter().flat_map(ClientMessage::encode).collect();
        let mut from = &bytes[..];
        for message in messages {
            assert_eq!(ClientMessage::read(&mut from).await.unwrap(), message);
        }
        assert!(from.is_empty());
    }

    #[tokio::test]
    async fn the_clipboard_is_skipped_whatever_its_length() {
        let mut bytes = vec![6, 0, 0, 0, 0, 0, 0, 3];
        bytes.extend(b"abc");
        bytes.extend([6, 0, 0, 0]);
        bytes.extend((-2i32).to_be_bytes());
        bytes.extend([1, 2, 5, 1, 0, 2, 0, 3]);
        let pointer = ClientMessage::Pointer { x: 2, y: 3, buttons: button::LEFT };
        let mut from = &bytes[..];
        for expected in [ClientMessage::CutText, ClientMessage::CutText, pointer] {
            assert_eq!(ClientMessage::read(&mut from).await.unwrap(), expected);
        }
        let endless = [6, 0, 0, 0, 0x7f, 0xff, 0xff, 0xff, 1];
        assert!(ClientMessage::read(&mut &endless[..]).await.is_err());
    }

    #[tokio::test]
    async fn invalid_messages_are_rejected() {
        for bytes in [&[1][..], &[7], &[255, 1], &[2, 0, 0xff, 0xff], &[4, 1]] {
            assert!(ClientMessage::read(&mut &*bytes).await.is_err(), "{bytes:?}");
        }
    }
}
