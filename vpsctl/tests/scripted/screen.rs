//! Screenshots, and VNC viewers that stay connected during a migration.

use std::io;

use drover_proto::v1::{ConsoleOutput, DomainState, ScreenInput, ScreenOutput};
use drover_rfb::{
    ClientMessage, Output, PixelFormat, Viewer, button, encoding,
    handshake::{self, ServerInit},
};
use futures::{StreamExt, TryStreamExt};
use tokio::{net::TcpStream, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::StreamReader;
use tonic::{Status, Streaming};

use crate::{
    common::{Running, run},
    fake_controller::{Flow, Member, Script, Scripted},
    running_domain,
};

const WIDTH: u16 = 4;
const HEIGHT: u16 = 2;

struct ToViewer(mpsc::Sender<Result<ScreenOutput, Status>>);

impl Output for ToViewer {
    async fn send(&mut self, data: Vec<u8>) -> io::Result<()> {
        let output = ScreenOutput { data: data.into(), continued: false };
        self.0.send(Ok(output)).await.map_err(io::Error::other)
    }
}

impl Scripted {
    /// Serves a screen of the scripted colour and records key and pointer events.
    pub(crate) fn show_screen(
        &self,
        input: Streaming<ScreenInput>,
    ) -> Result<Flow<ScreenOutput>, Status> {
        let colour = self.script.screen.ok_or_else(|| match self.script.domain.state() {
            DomainState::Stopped => Status::not_found("the domain has left no output"),
            // As a VMM of version 0.3.0.
            _ => Status::failed_precondition(
                "the domain has no screen: it was booted without firmware",
            ),
        })?;
        let (sender, output) = mpsc::channel(16);
        let scripted = self.clone();
        tokio::spawn(async move {
            let mut from = StreamReader::new(input.map_ok(|i| i.data).map_err(io::Error::other));
            let mut to = ToViewer(sender);
            let name = "web1".to_owned();
            let init = ServerInit { width: WIDTH, height: HEIGHT, format: PixelFormat::XRGB, name };
            handshake::accept(&mut from, &mut to, &init).await?;
            loop {
                match ClientMessage::read(&mut from).await? {
                    ClientMessage::UpdateRequest { .. } => {
                        let mut update = vec![0, 0, 0, 1, 0, 0, 0, 0];
                        update.extend([WIDTH, HEIGHT].map(u16::to_be_bytes).concat());
                        update.extend(encoding::RAW.to_be_bytes());
                        update.extend(colour.to_le_bytes().repeat((WIDTH * HEIGHT).into()));
                        to.send(update).await?;
                    }
                    ClientMessage::Key { down: true, symbol, .. } => {
                        scripted.did(format!("key {symbol:#x}"));
                    }
                    ClientMessage::Pointer { x, y, buttons } => {
                        scripted.did(format!("pointer {x} {y} {buttons}"));
                    }
                    _ => {}
                }
            }
            #[expect(unreachable_code, reason = "it says the type of the errors above")]
            Ok::<(), drover_rfb::RfbError>(())
        });
        Ok(ReceiverStream::new(output).boxed())
    }
}

fn member(colour: u32) -> Member {
    let script = Script { screen: Some(colour), domain: running_domain(), ..Script::default() };
    Member::start(script)
}

#[test]
fn a_picture_is_saved_whole() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("web1.png");
    std::fs::write(&path, "an older picture").unwrap();
    let file = path.to_str().unwrap();
    let member = member(0x12_3456);
    let ended = run(member.address(), &["domain", "screenshot", "web1", file]);
    ended.says(0, "note: the screen of web1 is blank");
    assert_eq!(ended.stdout, format!("{file}: 4x2 pixels\n"));

    let decoder = png::Decoder::new(io::BufReader::new(std::fs::File::open(&path).unwrap()));
    let mut reader = decoder.read_info().unwrap();
    let mut rgb = vec![0; reader.output_buffer_size().unwrap()];
    let info = reader.next_frame(&mut rgb).unwrap();
    assert_eq!((info.width, info.height), (WIDTH.into(), HEIGHT.into()));
    assert_eq!(rgb, [0x12, 0x34, 0x56].repeat(8));

    let said = run(member.address(), &["-o", "json", "domain", "screenshot", "web1", file]).json();
    assert_eq!((&said["width"], &said["file"]), (&4.into(), &file.into()));
    let nowhere = folder.path().join("missing/web1.png");
    let ended = run(member.address(), &["domain", "screenshot", "web1", nowhere.to_str().unwrap()]);
    ended.says(1, "web1.png\": No such file or directory");
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1, "nothing else is left");
}

#[test]
fn a_domain_without_a_screen_says_why() {
    let script = Script { domain: running_domain(), ..Script::default() };
    let member = Member::start(script.clone());
    for command in [&["domain", "vnc", "web1"][..], &["domain", "screenshot", "web1", "x.png"]] {
        run(member.address(), command)
            .says(4, "error: the domain has no screen: it was booted without firmware")
            .says(4, "hint: vpsctl domain console web1");
    }
    let mut script = script;
    script.domain.set_state(DomainState::Stopped);
    let member = Member::start(script);
    let ended = run(member.address(), &["domain", "vnc", "web1"]);
    ended.says(4, "web1 is stopped; no output of its last run is available");
}

#[test]
fn a_failed_domain_shows_its_last_run() {
    let mut domain = running_domain();
    domain.set_state(DomainState::Failed);
    domain.state_reason = "triple fault".to_owned();
    let console = vec![ConsoleOutput { data: "booting".into(), history: true }];
    let script =
        Script { screen: Some(1), console, console_ends: true, domain, ..Script::default() };
    let member = Member::start(script);
    let note =
        |what| format!("note: this is the {what} of the last run; web1 is failed: triple fault");

    let ended = run(member.address(), &["domain", "console", "web1", "--linger", "0s"]);
    ended.says(0, &note("output"));
    assert_eq!(ended.stdout, "booting");
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("web1.png");
    run(member.address(), &["domain", "screenshot", "web1", file.to_str().unwrap()])
        .says(0, &note("screen"));
    let mut vnc = Running::start(member.address(), &["domain", "vnc", "web1"]);
    vnc.wait_for(&note("screen"));
    vnc.signal("INT");
    assert_eq!(vnc.end().0, 0);
}

/// The viewer stays connected and receives the new screen without requesting it.
#[test]
fn a_viewer_needs_the_password_and_fails_over_to_the_next_controller() {
    let (first, second) = (member(0x11_1111), member(0x22_2222));
    let servers = format!("{},{}", first.address(), second.address());
    let mut vnc = Running::start(&servers, &["-o", "json", "domain", "vnc", "web1"]);
    let line = vnc.wait_for("\"address\"");
    let port = serde_json::from_str::<serde_json::Value>(&line).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let connect = async |password: Option<&str>| {
            let stream = TcpStream::connect(port["address"].as_str().unwrap()).await.unwrap();
            let (from, to) = stream.into_split();
            Viewer::connect_with(from, to, password.map(drover_rfb::Password::new).as_ref()).await
        };
        for (password, error) in [(None, "security types"), (Some(""), "wrong password")] {
            assert!(connect(password).await.unwrap_err().to_string().contains(error));
        }
        let mut viewer = connect(port["password"].as_str()).await.unwrap();
        assert_eq!(viewer.picture().await.unwrap().rgb[..3], [0x11; 3]);
        first.kill();
        vnc.wait_for("reconnected to web1");
        while viewer.picture().await.unwrap().rgb[..3] != [0x22; 3] {}
        viewer.tap(0x61).await.unwrap();
        viewer.point(3, 1, button::LEFT).await.unwrap();
        while second.asked().did != ["key 0x61", "pointer 3 1 1"] {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    });
    vnc.wait_for("a viewer closed its connection");
    vnc.signal("INT");
    assert_eq!(vnc.end().0, 0);
}

#[test]
fn a_port_that_is_taken_is_refused() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let ended = run(member(0).address(), &["domain", "vnc", "web1", "--port", &port]);
    ended.says(2, &format!("error: --port: {port} cannot be used: Address"));
}
