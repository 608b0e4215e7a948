//! A VPS' screen and keyboard, as its owner uses them.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

use drover_e2e::process::wait_for;
use drover_e2e::vps::{self, Vps};
use drover_e2e::{Error, Result, image};
use drover_rfb::{Picture, RfbError, Viewer};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::runtime::Runtime;

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(vnc_shows_the_screen_and_accepts_keys).long()];

/// Timeout for creating or copying a disk on emulated cores.
const COPY_TIMEOUT: Duration = Duration::from_secs(900);
/// The screen size under OVMF, which Linux keeps.
const SIZE: (u32, u32) = (800, 600);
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
        let mut command = world.vpsctl().command(&["domain", "vnc", name])?;
        let mut vnc = command.stdout(Stdio::piped()).spawn().map_err(failed)?;
        let mut address = String::new();
        if let Some(output) = vnc.stdout.take() {
            BufReader::new(output).read_line(&mut address).map_err(failed)?;
        }
        let address = address.trim_end();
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
            Viewer::connect(from, to).await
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

/// The pixels of a screenshot.
fn screenshot(world: &World, name: &str) -> Result<((u32, u32), Vec<u8>)> {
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
    if vpsctl.call(&["image", "show", "layout-hybrid"])?.code != 0 {
        let file = image::ensure_layout("hybrid")?.to_string_lossy().into_owned();
        vpsctl.run(&["image", "import", "layout-hybrid", "--file", &file, "--node", "host1"])?;
    }
    let mut vps = Vps::new(&world.cluster, "vps1");
    vps.image = "layout-hybrid".to_owned();
    vps.disk_gib = 2;
    vps.flags = ["--firmware", "uefi"].map(str::to_owned).to_vec();
    succeeds(world, vps.create(&vpsctl, Some("host1"))?)?;
    vps.wait_ssh(&world.cluster)?;

    let half = SIZE.0 * SIZE.1 / 2;
    let draw = format!(
        "sudo systemctl stop getty@tty1; \
         yes | tr -d '\\n' | tr y '\\252' | head -c {} | sudo tee /dev/fb0 > /dev/null",
        4 * half
    );
    vps.run(&world.cluster, &draw)?;
    // Take more screenshots than the limit on concurrent viewers.
    for _ in 0..SCREENSHOTS {
        screenshot(world, "vps1")?;
    }
    let (size, pixels) = screenshot(world, "vps1")?;
    ensure!(size == SIZE, "the screen has {size:?} pixels");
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
    succeeds(world, vpsctl.start(&["domain", "delete", "vps1", "--force"])?)
}
