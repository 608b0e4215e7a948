//! A VPS' screen and keyboard, as its owner uses them, and its output after it has stopped.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::vps;
use drover_e2e::{Error, Result};
use drover_rfb::{Picture, RfbError, Viewer, button};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::runtime::Runtime;

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(vnc_shows_the_screen_and_accepts_keys).long(),
    scenario!(a_terminal_is_shown_while_running_and_after_a_failure),
];

/// Timeout for creating or copying a disk on emulated cores.
const COPY_TIMEOUT: Duration = Duration::from_secs(900);
/// The screen size of a guest without firmware.
const TERMINAL_SIZE: (u32, u32) = (640, 384);
const RETURN: u32 = 0xff0d;
const SCREENSHOTS: usize = 10;

fn succeeds(world: &World, operation: String) -> Result<()> {
    let ended = world.cluster.wait_operation(&operation, COPY_TIMEOUT)?;
    ensure!(ended["state"] == "succeeded", "{operation} should succeed: {ended:#}");
    Ok(())
}

/// A simulated user with a VNC viewer, connected through `vpsctl domain vnc`.
pub(crate) struct Owner {
    vnc: Child,
    runtime: Runtime,
    viewer: Viewer<OwnedReadHalf, OwnedWriteHalf>,
}

impl Owner {
    pub(crate) fn of(world: &World, name: &str) -> Result<Self> {
        let failed = |error| Error::other(format!("vpsctl domain vnc: {error}"));
        let mut command = world.vpsctl().command(&["-o", "json", "domain", "vnc", name])?;
        let mut vnc = command.stdout(Stdio::piped()).spawn().map_err(failed)?;
        let mut line = String::new();
        if let Some(output) = vnc.stdout.take() {
            BufReader::new(output).read_line(&mut line).map_err(failed)?;
        }
        let port: serde_json::Value = serde_json::from_str(&line).unwrap_or_default();
        let address = port["address"].as_str().unwrap_or_default();
        let password = port["password"].as_str().map(drover_rfb::Password::new);
        // The port is in the client's namespace, so connect from there.
        let stream = world.lab().netns().run(|| {
            let stream = std::net::TcpStream::connect(address);
            let stream = stream.and_then(|s| s.set_nonblocking(true).map(|()| s));
            stream.map_err(|e| Error::other(format!("{address:?}: {e}")))
        })?;
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|e| Error::other(e.to_string()))?;
        let viewer = runtime.block_on(async {
            let (from, to) = TcpStream::from_std(stream).map_err(RfbError::Io)?.into_split();
            Viewer::connect_with(from, to, password.as_ref()).await
        });
        Ok(Self { vnc, runtime, viewer: viewer.map_err(|e| broken(&e))? })
    }

    pub(crate) fn sees(&mut self) -> Result<Picture> {
        self.runtime.block_on(self.viewer.picture()).cloned().map_err(|e| broken(&e))
    }

    /// Types a line.
    pub(crate) fn types(&mut self, text: &str) -> Result<()> {
        self.runtime.block_on(self.viewer.type_text(text)).map_err(|e| broken(&e))?;
        self.presses(RETURN)
    }

    pub(crate) fn presses(&mut self, key: u32) -> Result<()> {
        self.runtime.block_on(self.viewer.tap(key)).map_err(|e| broken(&e))
    }

    /// Moves the pointer to a pixel, with these [`button`]s down.
    pub(crate) fn points(&mut self, x: u16, y: u16, buttons: u8) -> Result<()> {
        self.runtime.block_on(self.viewer.point(x, y, buttons)).map_err(|e| broken(&e))
    }
}

fn broken(error: &RfbError) -> Error {
    Error::other(format!("the viewer: {error}"))
}

impl Drop for Owner {
    fn drop(&mut self) {
        let _ = self.vnc.kill();
        let _ = self.vnc.wait();
    }
}

/// The size and the RGB pixels of a screenshot.
pub(crate) fn screenshot(world: &World, name: &str) -> Result<((u32, u32), Vec<u8>)> {
    let folder = tempfile::tempdir().map_err(|e| Error::other(e.to_string()))?;
    let path = folder.path().join("screen.png");
    world.vpsctl().run(&["domain", "screenshot", name, &path.to_string_lossy()])?;
    let failed = |error: png::DecodingError| Error::other(format!("the screenshot: {error}"));
    let file = File::open(&path).map_err(|e| Error::other(format!("the screenshot: {e}")))?;
    let mut reader = png::Decoder::new(BufReader::new(file)).read_info().map_err(failed)?;
    let mut pixels = vec![0; reader.output_buffer_size().unwrap_or_default()];
    let info = reader.next_frame(&mut pixels).map_err(failed)?;
    Ok(((info.width, info.height), pixels))
}

/// A screenshot shows the colour that the guest draws on the upper half of its screen. Keystrokes
/// arrive even after a migration with the viewer connected.
fn vnc_shows_the_screen_and_accepts_keys(world: &mut World) -> Result<()> {
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let vpsctl = world.vpsctl();
    let (vps, _) = crate::firmware::create(world, "hybrid", &["--firmware", "uefi"])?;

    let ((width, height), _) = screenshot(world, "vps1")?;
    let half = width * height / 2;
    let draw = format!(
        "yes | tr -d '\\n' | tr y '\\252' | head -c {} | sudo tee /dev/fb0 > /dev/null",
        4 * half
    );
    vps.run(&world.cluster, &draw)?;
    // Take more screenshots than the limit on concurrent viewers.
    for _ in 0..SCREENSHOTS {
        screenshot(world, "vps1")?;
    }
    let (size, pixels) = screenshot(world, "vps1")?;
    ensure!(size == (width, height), "the screen has {size:?} pixels");
    let (above, below) = pixels.split_at(3 * half as usize);
    let drawn = above.iter().filter(|byte| **byte == 0xaa).count();
    // Allow for the console's cursor.
    ensure!(drawn > above.len() - 3000, "{drawn} bytes of {} have the colour", above.len());
    ensure!(below.iter().any(|byte| *byte != 0xaa), "all of it has the colour");

    let mut owner = Owner::of(world, "vps1")?;
    // Keys are lost until a process has opened the terminal.
    let read = "rm -f ready typed; \
                (sudo sh -c 'exec < /dev/tty1; touch ready; head -n 1 > typed' > /dev/null 2>&1 &); \
                until test -e ready; do sleep 1; done";
    for (text, host) in [("Hello, host 1", "host2"), ("Hello, host 2!", "host1")] {
        vps.run(&world.cluster, read)?;
        owner.sees()?;
        owner.types(text)?;
        wait_for("what was typed", TIMEOUT, || {
            let typed = vps.run(&world.cluster, "cat typed")?;
            Ok((typed.trim_end() == text).then_some(()))
        })?;
        succeeds(world, vpsctl.start(&["domain", "migrate", "vps1", "--to", host])?)?;
    }
    drop(owner);

    vps.run(&world.cluster, &draw)?;
    // The guest's graphics driver may copy the framebuffer a moment later.
    let is_drawn = |pixels: &[u8]| pixels.get(3 * half as usize / 2) == Some(&0xaa);
    wait_for("the colour", TIMEOUT, || Ok(is_drawn(&screenshot(world, "vps1")?.1).then_some(())))?;
    succeeds(world, vpsctl.start(&["domain", "stop", "vps1", "--force"])?)?;
    let (last_size, pixels) = screenshot(world, "vps1")?;
    ensure!(last_size == size && is_drawn(&pixels), "the last screen, {last_size:?}, differs");
    succeeds(world, vpsctl.start(&["domain", "delete", "vps1", "--force"])?)
}

/// A directly booted guest is used over VNC, also after a migration. Its output outlives a killed
/// VMM and an agent restart, and is withheld from the next tenant.
fn a_terminal_is_shown_while_running_and_after_a_failure(world: &mut World) -> Result<()> {
    const CONSOLE: &[&str] = &["domain", "console", "web1", "--history-only"];
    drop(world.domain_with_client(&Guest::new("web1", 11), "host1")?);
    let vpsctl = world.vpsctl();
    let mut owner = Owner::of(world, "web1")?;
    // There is no tablet, so these are ignored.
    owner.points(10, 10, button::LEFT)?;
    owner.points(10, 10, 0)?;
    let before = owner.sees()?;
    owner.types("echo Over-VNC")?;
    // Once as the terminal's echo, and once as the guest's output.
    wait_for("the answer", TIMEOUT, || {
        Ok((vpsctl.run(CONSOLE)?.matches("Over-VNC").count() >= 2).then_some(()))
    })?;
    wait_for("a new picture", TIMEOUT, || Ok((owner.sees()? != before).then_some(())))?;
    drop(owner);

    world.succeeds(&vpsctl.start(&["domain", "migrate", "web1", "--to", "host2"])?)?;
    let has_text = |(size, pixels): ((u32, u32), Vec<u8>)| {
        // The cursor alone has 384 such bytes.
        size == TERMINAL_SIZE && pixels.iter().filter(|byte| **byte != 0).count() > 1000
    };
    ensure!(has_text(screenshot(world, "web1")?), "no text after the migration");

    let host = world.lab().ssh("host2")?;
    let log = "grep -ls Over-VNC /var/lib/drover/domains/*/out/console.log || true";
    wait_for("the serial log", TIMEOUT, || Ok((!host.run(log)?.is_empty()).then_some(())))?;
    host.run("pkill -KILL -x drover-vmm")?;
    world.wait_domain("web1", "failed", |d| d.state.as_deref() == Some("failed"))?;
    let agent = world.cluster.agent_pid("host2")?;
    world.cluster.kill_agent("host2")?;
    world.cluster.wait_agent("host2", agent)?;
    let last = wait_for("the last run's output", TIMEOUT, || {
        Ok(Some(vpsctl.call(CONSOLE)?).filter(|answer| answer.code == 0))
    })?;
    ensure!(
        last.out.contains("Over-VNC") && last.err.contains("last run"),
        "{}{}",
        last.out,
        last.err
    );
    ensure!(has_text(screenshot(world, "web1")?), "no text on the last screen");

    vpsctl.run(&["domain", "set", "web1", "--label", "tenant=next"])?;
    world.refuses(CONSOLE, 4, &["no output of its last run"])?;
    world.succeeds(&vpsctl.start(&["domain", "delete", "web1", "--force"])?)?;
    wait_for("the log's removal", TIMEOUT, || Ok(host.run(log)?.is_empty().then_some(())))
}
