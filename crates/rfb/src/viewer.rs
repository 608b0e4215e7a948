//! A minimal VNC client for programs: it takes screenshots and sends key and pointer events.

use tokio::io::{AsyncRead, AsyncReadExt};

use crate::handshake::{self, ServerInit};
use crate::message::{ClientMessage, Rectangle, encoding, read_array};
use crate::{Output, Password, PixelFormat, RfbError};

/// Maximum accepted screen size in pixels: 4096 by 4096.
const PIXELS_MAX: usize = 1 << 24;

/// A screenshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Picture {
    /// Width in pixels.
    pub width: u16,
    /// Height in pixels.
    pub height: u16,
    /// Red, green and blue of each pixel, line by line.
    pub rgb: Vec<u8>,
}

impl Picture {
    fn black(width: u16, height: u16) -> Result<Self, RfbError> {
        let pixels = usize::from(width) * usize::from(height);
        if pixels == 0 || pixels > PIXELS_MAX {
            let size = format!("{width}x{height}");
            return Err(RfbError::value("the screen's size", size, "up to 16 million pixels"));
        }
        Ok(Self { width, height, rgb: vec![0; 3 * pixels] })
    }

    /// Whether all pixels have the same colour.
    pub fn is_blank(&self) -> bool {
        self.rgb.as_chunks::<3>().0.iter().all(|pixel| pixel == &self.rgb[..3])
    }
}

/// A viewer, which reads the server's bytes from `R` and sends its own to `W`.
#[derive(Debug)]
pub struct Viewer<R, W> {
    from: R,
    to: W,
    picture: Picture,
}

impl<R: AsyncRead + Unpin, W: Output> Viewer<R, W> {
    /// Connects.
    ///
    /// # Errors
    /// As [`handshake::connect`].
    pub async fn connect(from: R, to: W) -> Result<Self, RfbError> {
        Self::connect_with(from, to, None).await
    }

    /// Connects to a server that may ask for a password.
    ///
    /// # Errors
    /// As [`Self::connect`].
    pub async fn connect_with(
        mut from: R,
        mut to: W,
        password: Option<&Password>,
    ) -> Result<Self, RfbError> {
        let ServerInit { width, height, .. } =
            handshake::connect_with(&mut from, &mut to, password).await?;
        to.send(ClientMessage::SetPixelFormat(PixelFormat::XRGB).encode()).await?;
        let encodings = vec![encoding::RAW, encoding::DESKTOP_SIZE, encoding::EXTENDED_KEYS];
        to.send(ClientMessage::SetEncodings(encodings).encode()).await?;
        Ok(Self { from, to, picture: Picture::black(width, height)? })
    }

    /// Takes a screenshot of the whole screen.
    ///
    /// # Errors
    /// When the connection ends, or the server breaks the protocol.
    pub async fn picture(&mut self) -> Result<&Picture, RfbError> {
        let request = ClientMessage::UpdateRequest { incremental: false, area: Rectangle::ALL };
        self.to.send(request.encode()).await?;
        // The server may send the size first, in an update of its own.
        while !self.read_update().await? {}
        Ok(&self.picture)
    }

    /// Types ASCII text using the US keyboard layout.
    ///
    /// # Errors
    /// If the connection is closed.
    pub async fn type_text(&mut self, text: &str) -> Result<(), RfbError> {
        const SHIFT: u32 = 0xffe1;
        for character in text.chars() {
            let is_shifted =
                character.is_ascii_uppercase() || "~!@#$%^&*()_+{}|:\"<>?".contains(character);
            if is_shifted {
                self.key(SHIFT, true).await?;
            }
            self.tap(character.into()).await?;
            if is_shifted {
                self.key(SHIFT, false).await?;
            }
        }
        Ok(())
    }

    /// Presses and releases the key with this X11 keysym.
    ///
    /// # Errors
    /// If the connection is closed.
    pub async fn tap(&mut self, symbol: u32) -> Result<(), RfbError> {
        self.key(symbol, true).await?;
        self.key(symbol, false).await
    }

    /// Moves the pointer to a pixel, with these [`button`](crate::button)s down.
    ///
    /// # Errors
    /// If the connection is closed.
    pub async fn point(&mut self, x: u16, y: u16, buttons: u8) -> Result<(), RfbError> {
        Ok(self.to.send(ClientMessage::Pointer { x, y, buttons }.encode()).await?)
    }

    async fn key(&mut self, symbol: u32, down: bool) -> Result<(), RfbError> {
        let key = ClientMessage::Key { down, symbol, scan_code: None };
        Ok(self.to.send(key.encode()).await?)
    }

    /// Reads a server message. Returns true if it updated the whole screen.
    async fn read_update(&mut self) -> Result<bool, RfbError> {
        match self.from.read_u8().await? {
            0 => {}
            // A bell.
            2 => return Ok(false),
            other => {
                return Err(RfbError::value(
                    "the server's message",
                    other,
                    "0 (framebuffer update)",
                ));
            }
        }
        self.from.read_u8().await?;
        let mut pixels = 0;
        for _ in 0..self.from.read_u16().await? {
            let area = Rectangle::decode(&read_array(&mut self.from).await?);
            match self.from.read_i32().await? {
                encoding::DESKTOP_SIZE => self.picture = Picture::black(area.width, area.height)?,
                encoding::EXTENDED_KEYS => {}
                encoding::RAW => {
                    self.read_raw(area).await?;
                    pixels += usize::from(area.width) * usize::from(area.height);
                }
                other => return Err(RfbError::value("an encoding", other, "0, Raw")),
            }
        }
        Ok(pixels * 3 >= self.picture.rgb.len())
    }

    async fn read_raw(&mut self, area: Rectangle) -> Result<(), RfbError> {
        let Rectangle { x, y, width, height } = area;
        let (width, height) = (usize::from(width), usize::from(height));
        let (x, y) = (usize::from(x), usize::from(y));
        let row = usize::from(self.picture.width);
        if x + width > row || y + height > self.picture.height.into() {
            let area = format!("{area:?}");
            return Err(RfbError::value("a rectangle", area, "a rectangle within the screen"));
        }
        let mut line = vec![0; 4 * width];
        for y in y..y + height {
            self.from.read_exact(&mut line).await?;
            let to = &mut self.picture.rgb[3 * (y * row + x)..][..3 * width];
            for (to, pixel) in
                to.as_chunks_mut::<3>().0.iter_mut().zip(line.as_chunks::<4>().0.iter())
            {
                to.copy_from_slice(&[pixel[2], pixel[1], pixel[0]]);
            }
        }
        Ok(())
    }
}
