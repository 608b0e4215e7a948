//! `/ws/domains/{id}/console` and `/ws/domains/{id}/screen`: AttachConsole and AttachScreen over a
//! WebSocket.
//!
//! Browsers cannot set WebSocket headers, and URLs end up in logs, so the client sends its token as
//! the first (text) message. All later messages carry stream data. An error closes the socket with
//! code 4000 plus the gRPC code, and the error message as the reason.

use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade};
use axum::extract::{FromRequestParts, Request};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use drover_proto::v1::domain_service_client::DomainServiceClient;
use drover_proto::v1::{ConsoleInput, ScreenInput};
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt, TryStreamExt};
use hyper::StatusCode;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{Gateway, READ_WAIT};
use crate::workflows::cut;

const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// Allocated before the token arrives; the default is 128 KiB.
const READ_BUFFER_BYTES: usize = 4 << 10;
const QUEUE: usize = 4;
/// Ping interval for idle sockets, to keep proxies from closing them and to detect dead peers.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// RFC 6455, section 5.5.
const CLOSE_REASON_BYTES_MAX: usize = 123;

pub(super) async fn answer(gateway: Gateway, request: Request) -> Response {
    let (mut head, _) = request.into_parts();
    let (name, is_screen) = match head.uri.path().trim_start_matches("/ws/").rsplit_once('/') {
        Some((name, kind @ ("console" | "screen"))) => (name.to_owned(), kind == "screen"),
        _ => return StatusCode::NOT_FOUND.into_response(),
    };
    let upgrade = match WebSocketUpgrade::from_request_parts(&mut head, &()).await {
        Ok(upgrade) => upgrade
            .max_message_size(MESSAGE_BYTES_MAX)
            .max_frame_size(MESSAGE_BYTES_MAX)
            .read_buffer_size(READ_BUFFER_BYTES),
        Err(rejection) => return rejection.into_response(),
    };
    upgrade.on_upgrade(move |socket| async move {
        let (mut to_browser, from_browser) = socket.split();
        let end = relay(&gateway, name, is_screen, &mut to_browser, from_browser).await;
        let frame = end.err().map(|status| CloseFrame {
            code: 4000 + status.code() as u16,
            reason: cut(status.message(), CLOSE_REASON_BYTES_MAX).into(),
        });
        // The browser may be gone.
        let _ = timeout(READ_WAIT, to_browser.send(Message::Close(frame))).await;
    })
}

async fn relay(
    gateway: &Gateway,
    mut name: String,
    is_screen: bool,
    to_browser: &mut SplitSink<WebSocket, Message>,
    mut from_browser: SplitStream<WebSocket>,
) -> Result<(), Status> {
    let no_token = || Status::unauthenticated("the first message must be a token");
    let Ok(Some(Ok(Message::Text(token)))) = timeout(READ_WAIT, from_browser.next()).await else {
        return Err(no_token());
    };
    let (typed, inputs) = mpsc::channel(QUEUE);
    // The first message names the domain.
    let inputs = futures::stream::iter([Bytes::new()]).chain(ReceiverStream::new(inputs));
    let mut call = tonic::Request::new(inputs.map(move |data| (std::mem::take(&mut name), data)));
    call.metadata_mut()
        .insert("authorization", format!("Bearer {token}").parse().map_err(|_| no_token())?);
    gateway.annotate(call.extensions_mut());
    let mut client = DomainServiceClient::new(gateway.api.clone());
    let mut outputs = if is_screen {
        let call = call.map(|inputs| inputs.map(|(name, data)| ScreenInput { name, data }));
        client.attach_screen(call).await?.into_inner().map_ok(|output| output.data).boxed()
    } else {
        let call = call.map(|inputs| inputs.map(|(name, data)| ConsoleInput { name, data }));
        client.attach_console(call).await?.into_inner().map_ok(|output| output.data).boxed()
    };
    let up = async {
        while let Some(Ok(message)) = from_browser.next().await {
            if let Message::Binary(data) = message {
                // If the call has ended, `down` returns its status.
                let _ = typed.send(data).await;
            }
        }
    };
    let down = async {
        loop {
            let message = match timeout(PING_INTERVAL, outputs.next()).await {
                Ok(Some(data)) => Message::Binary(data?),
                Ok(None) => return Ok(()),
                Err(_) => Message::Ping(Bytes::new()),
            };
            let Ok(Ok(())) = timeout(PING_INTERVAL, to_browser.send(message)).await else {
                return Ok(());
            };
        }
    };
    tokio::select! {
        () = up => Ok(()),
        end = down => end,
    }
}
