//! `vpsctl domain vnc` and `vpsctl domain screenshot`.
//!
//! `vnc` is a local proxy that opens one API stream per viewer. When the domain migrates, the
//! stream ends at a message boundary and the proxy reconnects transparently: it replays the
//! viewer's pixel format and encodings to the new VMM, which sends the screen size again. In the
//! same way, it switches to the last screen when the domain stops, and back when it starts.
//!
//! Every user of the machine can connect to the port, so viewers need a password that lasts only as
//! long as the command.

use std::{cell::RefCell, io, net::Ipv4Addr, path::Path, time::Duration};

use drover_atomic_file::AtomicFile;
use drover_proto::v1::{ScreenInput, ScreenOutput, domain_service_client::DomainServiceClient};
use drover_rfb::{
    ClientMessage, Output, Password, Picture, PixelFormat, Rectangle, RfbError, Viewer, encoding,
    handshake::{self, ServerInit},
};
use drover_types::StablePhrase::NoScreen;
use futures::{StreamExt, TryStreamExt, stream::FuturesUnordered};
use tokio::{
    io::{AsyncRead, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::mpsc,
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::StreamReader;
use tonic::{Code, Status, Streaming};
use uuid::Uuid;

use super::{
    Context,
    console::{explain, has_console, is_at_rest, last_run_note, state_and_reason},
    domain::get,
};
use crate::{
    args::VncArgs,
    error::Error,
    out::{
        human::{short, time},
        print_bytes,
    },
    wait::interrupts,
};

/// The conventional VNC ports; the first free one is used.
const PORTS: std::ops::RangeInclusive<u16> = 5900..=5999;
const QUEUE: usize = 16;
const REATTACH_PAUSE: Duration = Duration::from_millis(500);
/// Reconnect attempts while a domain migrates or restarts.
const REATTACH_MAX: u32 = 60;
/// Connections at a time. Each may wait `PASSWORD_TIME_MAX` for its user to type the password.
const VIEWERS_MAX: usize = 64;
const PASSWORD_TIME_MAX: Duration = Duration::from_secs(120);
/// The time limit for a screenshot.
const PICTURE_TIME_MAX: Duration = Duration::from_secs(30);

/// Opens a port for viewers until Ctrl-C.
pub(super) async fn vnc(context: &Context, args: VncArgs) -> Result<(), Error> {
    let mut interrupt = interrupts()?;
    let name = &args.name.domain;
    // Fail before listening if the domain has no screen.
    drop(Screen::attach(context, name, false).await?);
    let listener = listen(args.port).await?;
    let address = listener.local_addr().map_err(no_port)?.to_string();
    let text = new_password();
    let password = Password::new(&text);
    let json = || Ok(format!("{}\n", serde_json::json!({ "address": address, "password": text })));
    let page = || format!("{address}\n");
    context.answer(json, page)?;
    eprintln!("connect a VNC viewer to this address to see {}; press Ctrl-C to stop", short(name));
    eprintln!("password: {text}");
    note_last_run(context, name).await;
    let mut viewers = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if viewers.len() < VIEWERS_MAX => match accepted {
                Ok((viewer, _)) => viewers.push(serve(context, name, viewer, &password)),
                // May be transient, such as too many open files.
                Err(error) => {
                    eprintln!("cannot accept a viewer: {error}");
                    tokio::time::sleep(REATTACH_PAUSE).await;
                }
            },
            Some(ended) = viewers.next() => match ended {
                Ok(()) => eprintln!("a viewer closed its connection"),
                Err(error) => eprintln!("a viewer was disconnected: {error}"),
            },
            _ = interrupt.recv() => return Ok(()),
            limit = context.cluster.deadline_passed() => {
                return Err(Error::TimeoutFollowing(time(limit)));
            }
        }
    }
}

/// Eight characters, which is all that the protocol uses, without those that look alike.
fn new_password() -> String {
    const LETTERS: &[u8] = b"abcdefghijkmnopqrstuvwxyzABCDEFGHJKLMNPQRSTUVWXYZ23456789";
    let base = LETTERS.len() as u128;
    // The last 62 bits of such a UUID are random.
    let random = Uuid::new_v4().as_u128() % (1 << 62);
    (0..8).map(|place| char::from(LETTERS[(random / base.pow(place) % base) as usize])).collect()
}

/// Binds the requested port, or a free VNC port.
async fn listen(port: Option<u16>) -> Result<TcpListener, Error> {
    if let Some(port) = port {
        let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
        return bound
            .map_err(|error| Error::Usage(format!("--port: {port} cannot be used: {error}")));
    }
    for port in PORTS {
        if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await {
            return Ok(listener);
        }
    }
    TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(no_port)
}

fn no_port(error: io::Error) -> Error {
    Error::Local(format!("cannot open a local port: {error}"))
}

/// A screen stream after the RFB handshake.
struct Screen {
    init: ServerInit,
    output: Streaming<ScreenOutput>,
    input: ScreenSender,
}

#[derive(Clone)]
struct ScreenSender(mpsc::Sender<ScreenInput>);

impl Output for ScreenSender {
    async fn send(&mut self, data: Vec<u8>) -> io::Result<()> {
        let input = ScreenInput { data: data.into(), ..ScreenInput::default() };
        self.0.send(input).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Screen {
    /// Opens the stream and performs the handshake. `again` is set when reconnecting.
    async fn attach(context: &Context, name: &str, again: bool) -> Result<Self, Error> {
        let (mut output, mut input) = open(context, name, again).await?;
        let init = handshake::connect(&mut bytes(&mut output), &mut input).await.map_err(broken)?;
        Ok(Self { init, output, input })
    }
}

/// Opens the stream through any available controller.
async fn open(
    context: &Context,
    name: &str,
    again: bool,
) -> Result<(Streaming<ScreenOutput>, ScreenSender), Error> {
    let open = |rpc| {
        let hello = ScreenInput { name: name.to_owned(), ..ScreenInput::default() };
        async move {
            let (sender, input) = mpsc::channel(QUEUE);
            // Cannot fail: the channel is empty.
            let _ = sender.try_send(hello);
            let opened =
                DomainServiceClient::new(rpc).attach_screen(ReceiverStream::new(input)).await?;
            Ok(opened.map(|output| (output, ScreenSender(sender))))
        }
    };
    let opened = match again {
        true => context.cluster.call_again(open).await,
        false => context.cluster.call(open).await,
    };
    match opened {
        Ok(opened) => Ok(opened),
        Err(error) => Err(without_screen(context, name, error).await),
    }
}

/// Explains a missing screen. Older VMMs have none for a domain that was booted without firmware.
async fn without_screen(context: &Context, name: &str, error: Error) -> Error {
    match explain(context, name, error).await {
        Error::Refused(status)
            if status.code() == Code::FailedPrecondition && NoScreen.is_in(status.message()) =>
        {
            let (message, id) = (status.message(), short(name));
            Error::Conflict(format!("{message}\nhint: vpsctl domain console {id}"))
        }
        error => error,
    }
}

/// Prints a note if the screen is that of the last run, and returns whether it is.
async fn note_last_run(context: &Context, name: &str) -> bool {
    last_run_note(context, name, "screen").await.inspect(|note| eprintln!("{note}")).is_some()
}

/// Adapts a message stream to a byte stream.
fn bytes(output: &mut Streaming<ScreenOutput>) -> impl AsyncRead + Unpin {
    StreamReader::new(output.map_ok(|output| output.data).map_err(io::Error::other))
}

/// Converts a stream error, preferring the controller's status if there is one.
fn broken(error: RfbError) -> Error {
    let lost =
        |reason: &dyn std::fmt::Display| Error::Local(format!("VNC connection failed: {reason}"));
    match error {
        RfbError::Io(error) => match error.downcast::<Status>() {
            Ok(status) => status.into(),
            Err(error) => lost(&error),
        },
        other => lost(&other),
    }
}

/// The viewer's settings, which are replayed after a reconnect.
#[derive(Default)]
struct ViewerRequests {
    format: Option<PixelFormat>,
    encodings: Vec<i32>,
}

impl ViewerRequests {
    /// Whether the viewer supports resizing, which switching to a new stream requires.
    fn can_resume(&self) -> bool {
        self.encodings.contains(&encoding::DESKTOP_SIZE)
    }

    /// Replays the settings and requests a full update.
    async fn repeat(&self, to: &mut ScreenSender) -> io::Result<()> {
        if let Some(format) = self.format {
            to.send(ClientMessage::SetPixelFormat(format).encode()).await?;
        }
        to.send(ClientMessage::SetEncodings(self.encodings.clone()).encode()).await?;
        let request = ClientMessage::UpdateRequest { incremental: false, area: Rectangle::ALL };
        to.send(request.encode()).await
    }
}

/// Serves one viewer until it disconnects or the domain has no screen any more.
async fn serve(
    context: &Context,
    name: &str,
    viewer: TcpStream,
    password: &Password,
) -> Result<(), Error> {
    // Send keystrokes without delay.
    let _ = viewer.set_nodelay(true);
    let (mut from, mut to) = viewer.into_split();
    let gone = |error: RfbError| Error::Local(error.to_string());
    let challenge = Uuid::new_v4().into_bytes();
    let authenticated = handshake::authenticate(&mut from, &mut to, password, challenge);
    let late = |_| Error::Local("it sent no password in time".to_owned());
    tokio::time::timeout(PASSWORD_TIME_MAX, authenticated).await.map_err(late)?.map_err(gone)?;
    let screen = match Screen::attach(context, name, false).await {
        Ok(screen) => screen,
        Err(error) => {
            // Best effort: the viewer displays the error if it is still connected.
            let _ = handshake::refuse(&mut to, &error.to_string()).await;
            return Err(error);
        }
    };
    handshake::admit(&mut from, &mut to, &screen.init).await.map_err(gone)?;
    let input = RefCell::new(screen.input);
    let requests = RefCell::default();
    tokio::select! {
        ended = forward_input(&mut from, &input, &requests) => match ended {
            RfbError::Io(_) => Ok(()),
            error => Err(gone(error)),
        },
        ended = show(context, name, screen.output, &mut to, &input, &requests) => ended,
    }
}

/// Forwards the viewer's messages until reading fails, and returns that error.
async fn forward_input(
    from: &mut OwnedReadHalf,
    input: &RefCell<ScreenSender>,
    requests: &RefCell<ViewerRequests>,
) -> RfbError {
    loop {
        let message = match ClientMessage::read(from).await {
            Ok(message) => message,
            Err(error) => return error,
        };
        match &message {
            ClientMessage::SetPixelFormat(format) => requests.borrow_mut().format = Some(*format),
            ClientMessage::SetEncodings(list) => requests.borrow_mut().encodings.clone_from(list),
            // A guest has no clipboard.
            ClientMessage::CutText => continue,
            _ => {}
        }
        let mut input = input.borrow().clone();
        // During a reconnect keystrokes are lost; settings are replayed afterwards.
        let _ = input.send(message.encode()).await;
    }
}

/// Forwards screen updates to the viewer, reconnecting after a migration.
async fn show(
    context: &Context,
    name: &str,
    mut output: Streaming<ScreenOutput>,
    to: &mut OwnedWriteHalf,
    input: &RefCell<ScreenSender>,
    requests: &RefCell<ViewerRequests>,
) -> Result<(), Error> {
    loop {
        let whole = forward_output(context, &mut output, to).await?;
        let id = short(name);
        let domain = get(context, name).await?;
        if !has_console(&domain) && !is_at_rest(&domain) {
            return Err(Error::Conflict(format!("{id} is {}", state_and_reason(&domain))));
        }
        if !whole || !requests.borrow().can_resume() {
            let why = "lost the connection to the screen: reconnect the viewer";
            return Err(Error::Local(why.to_owned()));
        }
        let mut screen = reattach(context, name).await?;
        let asked = ViewerRequests {
            format: requests.borrow().format,
            encodings: requests.borrow().encodings.clone(),
        };
        // If this fails, the new stream ends immediately and the loop handles it.
        let _ = asked.repeat(&mut screen.input).await;
        *input.borrow_mut() = screen.input;
        output = screen.output;
        if !note_last_run(context, name).await {
            eprintln!("reconnected to {id} on {}", short(&get(context, name).await?.node));
        }
    }
}

/// Writes a stream to a viewer until the stream ends. Returns whether its last message was
/// complete.
async fn forward_output(
    context: &Context,
    output: &mut Streaming<ScreenOutput>,
    to: &mut OwnedWriteHalf,
) -> Result<bool, Error> {
    let mut whole = true;
    loop {
        match output.message().await {
            Ok(Some(piece)) => {
                whole = !piece.continued;
                if to.write_all(&piece.data).await.is_err() {
                    // The read half detects the disconnect and ends the session.
                    std::future::pending::<()>().await;
                }
            }
            Ok(None) => return Ok(whole),
            Err(status) if context.cluster.fail_over(&status) => return Ok(whole),
            Err(status) => return Err(status.into()),
        }
    }
}

/// Reconnects to a domain that is migrating, stopping or starting.
async fn reattach(context: &Context, name: &str) -> Result<Screen, Error> {
    let (mut attempts, mut was_refused) = (0, false);
    loop {
        match Screen::attach(context, name, true).await {
            // The first refusal may be from the moment in which the domain stopped.
            Err(error @ Error::Conflict(_)) if std::mem::replace(&mut was_refused, true) => {
                return Err(error);
            }
            Err(error) if attempts < REATTACH_MAX => {
                tracing::debug!(%error, "no screen yet");
                attempts += 1;
                tokio::time::sleep(REATTACH_PAUSE).await;
            }
            attached => return attached,
        }
    }
}

/// Saves a screenshot to `file`, or to stdout for `-`.
pub(super) async fn screenshot(context: &Context, name: &str, file: &Path) -> Result<(), Error> {
    let started = Instant::now();
    let picture = tokio::select! {
        picture = tokio::time::timeout(PICTURE_TIME_MAX, take_picture(context, name)) => {
            picture.map_err(|_| Error::TimeoutFollowing(time(started.elapsed())))??
        }
        limit = context.cluster.deadline_passed() => {
            return Err(Error::TimeoutFollowing(time(limit)));
        }
    };
    let id = short(name);
    note_last_run(context, name).await;
    if picture.is_blank() {
        eprintln!("note: the screen of {id} is blank");
    }
    let png =
        encode(&picture).map_err(|e| Error::Local(format!("cannot encode the screenshot: {e}")))?;
    if file == Path::new("-") {
        return print_bytes(&png);
    }
    write_atomically(file, &png)
        .map_err(|error| Error::Local(format!("\"{}\": {error}", file.display())))?;
    let (width, height) = (picture.width, picture.height);
    let json = || {
        let file = file.to_string_lossy();
        let result = serde_json::json!({ "file": file, "width": width, "height": height });
        Ok(format!("{result}\n"))
    };
    context.answer(json, || format!("{}: {width}x{height} pixels\n", file.display()))
}

async fn take_picture(context: &Context, name: &str) -> Result<Picture, Error> {
    let (mut output, input) = open(context, name, false).await?;
    let mut viewer = Viewer::connect(bytes(&mut output), input).await.map_err(broken)?;
    viewer.picture().await.cloned().map_err(broken)
}

fn encode(picture: &Picture) -> Result<Vec<u8>, png::EncodingError> {
    let mut bytes = Vec::new();
    let mut encoder = png::Encoder::new(&mut bytes, picture.width.into(), picture.height.into());
    encoder.set_color(png::ColorType::Rgb);
    let mut writer = encoder.write_header()?;
    writer.write_image_data(&picture.rgb)?;
    writer.finish()?;
    Ok(bytes)
}

/// Replaces the file atomically.
fn write_atomically(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = file.with_added_extension(format!("{}.part", std::process::id()));
    AtomicFile::new(file).via(temporary).volatile().write(bytes)
}
