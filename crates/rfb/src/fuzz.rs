//! Fuzzes both ends of a connection: each input is played as a viewer's bytes, and as a server's.

use futures::FutureExt;

use crate::handshake::{self, ServerInit};
use crate::{ClientMessage, Encoder, PixelFormat, Rectangle, RfbError, Viewer, encoding};

const SIZE: (u16, u16) = (5, 4);

/// Serves a small screen until the viewer's bytes end or are refused.
async fn serve(mut from: &[u8], to: &mut Vec<u8>) -> Result<(), RfbError> {
    let (width, height) = SIZE;
    let init = ServerInit { width, height, format: PixelFormat::XRGB, name: "web1".into() };
    handshake::accept(&mut from, to, &init).await?;
    let mut encoder = Encoder::new(SIZE);
    while !from.is_empty() {
        let message = ClientMessage::read(&mut from).await?;
        assert_eq!(ClientMessage::read(&mut &*message.encode()).await.unwrap(), message);
        match message {
            ClientMessage::SetPixelFormat(format) => encoder.set_format(format),
            ClientMessage::SetEncodings(encodings) => encoder.set_encodings(&encodings),
            ClientMessage::UpdateRequest { area, incremental } => {
                let mut messages = Vec::new();
                encoder.prepare(SIZE, &mut messages);
                to.extend(messages.concat());
                let Some(area) = area.within(SIZE) else { continue };
                let colours = if incremental { 2 } else { 256 };
                let pixels = 0..u32::from(area.width * area.height);
                to.extend(Encoder::begin_update(1));
                encoder.rectangle(area, pixels.map(|at| at % colours * 0x0c_0b0a), to);
            }
            _ => {}
        }
    }
    Ok(())
}

async fn view(from: &[u8]) -> Result<(), RfbError> {
    let mut viewer = Viewer::connect(from, Vec::new()).await?;
    let picture = viewer.picture().await?;
    assert_eq!(picture.rgb.len(), 3 * usize::from(picture.width) * usize::from(picture.height));
    Ok(())
}

#[test]
fn fuzz_vnc() {
    let viewer = |encodings: &[i32]| {
        let messages = [
            ClientMessage::SetPixelFormat(PixelFormat::XRGB),
            ClientMessage::SetEncodings(encodings.into()),
            ClientMessage::UpdateRequest { incremental: false, area: Rectangle::ALL },
            ClientMessage::Key { down: true, symbol: 0x61, scan_code: Some(0x1e) },
            ClientMessage::Pointer { x: 3, y: 2, buttons: 1 },
            ClientMessage::CutText,
        ];
        [b"RFB 003.008\n\x01\x01".into(), messages.map(|message| message.encode()).concat()]
            .concat()
    };
    let (raw, mut server) =
        (viewer(&[encoding::DESKTOP_SIZE, encoding::EXTENDED_KEYS]), Vec::new());
    serve(&raw, &mut server).now_or_never().unwrap().unwrap();
    view(&server).now_or_never().unwrap().unwrap();
    drover_fuzz::run("vnc", [raw, viewer(&[encoding::TIGHT, encoding::CURSOR]), server], |input| {
        let _ = serve(input, &mut Vec::new()).now_or_never().unwrap();
        let _ = view(input).now_or_never().unwrap();
    });
}
