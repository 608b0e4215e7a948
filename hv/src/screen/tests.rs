//! Tests of the VNC server with well-behaved and misbehaving viewers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use drover_proto::v1::ScreenOutput;
use drover_rfb::{ClientMessage, PixelFormat, Rectangle, button, encoding, handshake};
use drover_types::TimeZone;
use flate2::{Decompress, FlushDecompress};
use futures::StreamExt;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::StreamReader;
use tonic::Status;
use vm_memory::{Bytes as _, GuestAddress};

use super::viewer::Viewer;
use super::{Display, Peripherals, Screen, TabletReport, mode, screenshot};
use crate::console::Console;
use crate::firmware::PcPorts;
use crate::firmware::fw_cfg::RAMFB;
use crate::firmware::keyboard::{DATA, STATUS};
use crate::memory::{self, GuestMemory};
use crate::platform::LevelLine;

const START: u64 = 0x10_0000;

struct NoLine;
impl LevelLine for NoLine {
    fn set(&self, _: bool) {}
}

/// A guest with a framebuffer and a tablet, or with a console that echoes its input.
#[derive(Clone)]
pub(super) struct Guest {
    memory: GuestMemory,
    pub(super) pc: Arc<PcPorts>,
    width: u32,
    height: u32,
    console: Option<Arc<Console>>,
    reports: Arc<Mutex<Vec<TabletReport>>>,
}

impl Peripherals for Guest {
    fn display(&self) -> Option<Display> {
        self.console.clone().map(Display::Terminal).or_else(|| self.pc().map(Display::Ramfb))
    }

    fn pc(&self) -> Option<Arc<PcPorts>> {
        Some(Arc::clone(&self.pc))
    }

    fn type_in(&self, bytes: &[u8]) {
        self.console.as_ref().unwrap().push(bytes);
    }

    fn point(&self, report: TabletReport) {
        self.reports.lock().push(report);
    }
}

impl Guest {
    pub(super) fn new(width: u32, height: u32) -> Self {
        let memory = memory::create(16 << 20).unwrap();
        let clock = Box::new(|| Duration::ZERO);
        let pc = Arc::new(
            PcPorts::new(
                &memory,
                1,
                clock,
                crate::firmware::cmos::Cmos::new(1, TimeZone::utc()),
                Box::new(NoLine),
            )
            .unwrap(),
        );
        pc.fw_cfg.set_files(vec![(RAMFB, mode::file(START, width, height, 0))]);
        Self { memory, pc, width, height, console: None, reports: Arc::default() }
    }

    pub(super) fn draw(&self, x: u32, y: u32, pixel: u32) {
        let at = START + u64::from(y * self.width + x) * 4;
        self.memory.write_obj(pixel, GuestAddress(at)).unwrap();
    }

    /// Draws a mix of text, many-coloured areas and blank areas.
    fn draw_all(&self, random: &mut StdRng) {
        for y in 0..self.height {
            for x in 0..self.width {
                let pixel = match (x / 64 + y / 64) % 4 {
                    0 => 0x0000_00aa,
                    1 if random.random() => 0x00ff_ffff,
                    1 => 0,
                    2 => random.next_u32() & 0x0003_0303,
                    _ => random.next_u32(),
                };
                self.draw(x, y, pixel);
            }
        }
    }

    fn rgb(&self) -> Vec<u8> {
        let mut bytes = vec![0; (self.width * self.height * 4) as usize];
        self.memory.read_slice(&mut bytes, GuestAddress(START)).unwrap();
        bytes.chunks(4).flat_map(|pixel| [pixel[2], pixel[1], pixel[0]]).collect()
    }

    /// Connects a viewer. The returned sender signals that the guest is gone.
    fn attach(&self) -> (Outputs, DuplexStream, oneshot::Sender<()>) {
        let (output, messages) = mpsc::channel(4);
        let (near, far) = tokio::io::duplex(4096);
        let (go, gone) = oneshot::channel();
        let screen = Screen::new("domains/web1");
        let viewer = Viewer::new(&screen, Arc::new(self.clone()), output.clone());
        tokio::spawn(async move {
            let gone = async { drop(gone.await) };
            if let Err(error) = viewer.serve(far, gone).await {
                let _ = output.send(Err(Status::invalid_argument(error.to_string()))).await;
            }
        });
        (ReceiverStream::new(messages), near, go)
    }
}

type Outputs = ReceiverStream<Result<ScreenOutput, Status>>;

fn reader(outputs: Outputs) -> impl AsyncRead + Unpin {
    let data = outputs.map(|output| output.map(|output| output.data).map_err(io::Error::other));
    StreamReader::<_, Bytes>::new(data)
}

#[tokio::test]
async fn a_viewer_receives_frames_and_sends_keys() {
    let guest = Guest::new(200, 150);
    guest.draw_all(&mut StdRng::seed_from_u64(1));
    let (outputs, input, _stay) = guest.attach();
    let mut viewer = drover_rfb::Viewer::connect(reader(outputs), input).await.unwrap();
    let picture = viewer.picture().await.unwrap();
    assert_eq!((picture.width, picture.height), (200, 150));
    assert!(picture.rgb == guest.rgb() && !picture.is_blank());
    // The guest changes to a larger mode.
    let guest = Guest { width: 300, ..guest };
    guest.pc.fw_cfg.set_files(vec![(RAMFB, mode::file(START, 300, 150, 0))]);
    let picture = viewer.picture().await.unwrap();
    assert!(picture.rgb == guest.rgb());

    guest.pc.write(STATUS, &[0x60]);
    guest.pc.write(DATA, &[0x41]);
    viewer.type_text("Hi").await.unwrap();
    let mut codes = Vec::new();
    while codes.len() < 6 {
        let mut byte = [0];
        guest.pc.read(STATUS, &mut byte);
        if byte[0] & 1 == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        } else {
            guest.pc.read(DATA, &mut byte);
            codes.push(byte[0]);
        }
    }
    assert_eq!(codes, [0x2a, 0x23, 0xa3, 0xaa, 0x17, 0x97]);
}

/// The picture of a terminal that has received this output.
fn terminal_rgb(output: &[u8]) -> Vec<u8> {
    let mut terminal = drover_terminal::Terminal::default();
    terminal.feed(output);
    let pixels: Vec<u8> =
        (0..drover_terminal::ROWS).flat_map(|row| terminal.draw_row(row)).collect();
    pixels.chunks(4).flat_map(|pixel| [pixel[2], pixel[1], pixel[0]]).collect()
}

#[tokio::test]
async fn a_guest_without_graphics_shows_its_console_and_accepts_keys() {
    const UP: u32 = 0xff52;
    let console = Arc::new(Console::default());
    // As after a migration. The sequence selects the application mode of the cursor keys.
    console.replace(b"\x1b[?1hlogin: ");
    let guest = Guest { console: Some(Arc::clone(&console)), ..Guest::new(1, 1) };
    let (outputs, input, _stay) = guest.attach();
    let mut viewer = drover_rfb::Viewer::connect(reader(outputs), input).await.unwrap();
    let picture = viewer.picture().await.unwrap();
    assert_eq!((picture.width, picture.height), (640, 384));
    assert!(picture.rgb == terminal_rgb(b"login: ") && !picture.is_blank());

    viewer.tap(UP).await.unwrap();
    viewer.type_text("Root!").await.unwrap();
    let expected = b"\x1b[?1hlogin: \x1bOARoot!";
    let shown = async { while viewer.picture().await.unwrap().rgb != terminal_rgb(expected) {} };
    tokio::time::timeout(Duration::from_secs(60), shown).await.unwrap();
    assert_eq!(console.tail(100), expected);
}

#[tokio::test]
async fn pointer_events_reach_the_tablet_and_buttons_are_released_at_the_end() {
    let guest = Guest::new(128, 64);
    let (outputs, mut input, _stay) = guest.attach();
    let mut from = reader(outputs);
    let mut viewer = drover_rfb::Viewer::connect(&mut from, &mut input).await.unwrap();
    viewer.point(0, 63, button::LEFT | button::WHEEL_DOWN).await.unwrap();
    viewer.point(64, 9999, button::MIDDLE).await.unwrap();
    viewer.point(127, 0, button::RIGHT).await.unwrap();
    drop(input);
    from.read_to_end(&mut Vec::new()).await.unwrap();
    let expected = [
        (0x80, 0x7f00, 1, -1),
        (0x4080, 0x7fff, 4, 0),
        (0x7f80, 0x100, 2, 0),
        (0x7f80, 0x100, 0, 0),
    ];
    let expected = expected.map(|(x, y, buttons, wheel)| TabletReport { x, y, buttons, wheel });
    assert_eq!(*guest.reports.lock(), expected);
}

#[test]
fn the_canvas_exists_only_while_there_are_viewers() {
    let screen = Screen::new("domains/web1");
    let canvas = screen.canvas();
    assert!(Arc::ptr_eq(&canvas, &screen.canvas()));
    drop(canvas);
    assert!(screen.canvas.lock().upgrade().is_none());
}

#[test]
fn a_screenshot_has_the_pixels_unless_all_are_black() {
    let guest = Guest::new(333, 130);
    let display = guest.display().unwrap();
    assert_eq!(screenshot(&display).unwrap(), None);
    guest.draw_all(&mut StdRng::seed_from_u64(4));
    let image = screenshot(&display).unwrap().unwrap();
    let mut reader = png::Decoder::new(io::Cursor::new(image)).read_info().unwrap();
    let mut rgb = vec![0; reader.output_buffer_size().unwrap()];
    reader.next_frame(&mut rgb).unwrap();
    assert!(rgb == guest.rgb());
}

/// A viewer that understands Tight.
struct TightViewer {
    width: usize,
    rgb: Vec<u8>,
    zlib: Decompress,
    sizes: usize,
}

impl TightViewer {
    fn new(guest: &Guest) -> Self {
        let rgb = vec![0; (guest.width * guest.height * 3) as usize];
        Self { width: guest.width as usize, rgb, zlib: Decompress::new(true), sizes: 0 }
    }

    /// Reads an update and returns its size in bytes.
    async fn read_update(&mut self, from: &mut (impl AsyncRead + Unpin)) -> usize {
        assert_eq!(from.read_u16().await.unwrap(), 0);
        let mut taken = 4;
        for _ in 0..from.read_u16().await.unwrap() {
            let mut area = [0; 4];
            for number in &mut area {
                *number = usize::from(from.read_u16().await.unwrap());
            }
            taken += 12;
            match from.read_i32().await.unwrap() {
                encoding::DESKTOP_SIZE => self.sizes += 1,
                encoding::TIGHT => taken += self.read_tight(area, from).await,
                other => panic!("encoding {other}"),
            }
        }
        taken
    }

    async fn read_tight(&mut self, area: [usize; 4], from: &mut (impl AsyncRead + Unpin)) -> usize {
        let [x, y, width, height] = area;
        let control = from.read_u8().await.unwrap();
        if control & 1 != 0 {
            self.zlib.reset(true);
        }
        let pixels: Vec<u8> = if control == 0x80 {
            colour(from).await.repeat(width * height)
        } else if control & 0x40 != 0 {
            assert_eq!(from.read_u8().await.unwrap(), 1, "a palette");
            let mut palette = Vec::new();
            for _ in 0..=from.read_u8().await.unwrap() {
                palette.push(colour(from).await);
            }
            let line = if palette.len() == 2 { width.div_ceil(8) } else { width };
            let data = self.data(line * height, from).await;
            let place = |at: usize| match palette.len() {
                2 => usize::from(
                    data[at / width * line + at % width / 8] >> (7 - at % width % 8) & 1,
                ),
                _ => usize::from(data[at]),
            };
            (0..width * height).flat_map(|at| palette[place(at)]).collect()
        } else {
            self.data(width * height * 3, from).await
        };
        for (row, line) in pixels.chunks(width * 3).enumerate() {
            let to = ((y + row) * self.width + x) * 3;
            self.rgb[to..to + line.len()].copy_from_slice(line);
        }
        self.zlib.total_in() as usize
    }

    async fn data(&mut self, length: usize, from: &mut (impl AsyncRead + Unpin)) -> Vec<u8> {
        if length < 12 {
            let mut data = vec![0; length];
            from.read_exact(&mut data).await.unwrap();
            return data;
        }
        let mut packed = 0;
        for shift in [0, 7, 14] {
            let byte = from.read_u8().await.unwrap();
            packed |= usize::from(if shift < 14 { byte & 0x7f } else { byte }) << shift;
            if byte & 0x80 == 0 || shift == 14 {
                break;
            }
        }
        let mut data = vec![0; packed];
        from.read_exact(&mut data).await.unwrap();
        let mut unpacked = Vec::with_capacity(length + 1);
        self.zlib.decompress_vec(&data, &mut unpacked, FlushDecompress::Sync).unwrap();
        assert_eq!(unpacked.len(), length);
        unpacked
    }
}

async fn colour(from: &mut (impl AsyncRead + Unpin)) -> [u8; 3] {
    let mut colour = [0; 3];
    from.read_exact(&mut colour).await.unwrap();
    colour
}

async fn begin(from: &mut (impl AsyncRead + Unpin), input: &mut DuplexStream) {
    handshake::connect(from, input).await.unwrap();
    let encodings = ClientMessage::SetEncodings(vec![encoding::TIGHT, encoding::DESKTOP_SIZE]);
    input.write_all(&encodings.encode()).await.unwrap();
    request(input, false).await;
}

async fn request(input: &mut DuplexStream, incremental: bool) {
    let request = ClientMessage::UpdateRequest { incremental, area: Rectangle::ALL };
    input.write_all(&request.encode()).await.unwrap();
}

/// The same viewer continues with another server, as after a live migration.
#[tokio::test]
async fn tight_updates_decode_correctly_across_migration() {
    let mut random = StdRng::seed_from_u64(2);
    let guest = Guest::new(333, 130);
    let mut viewer = TightViewer::new(&guest);
    for connection in 1..=2 {
        guest.draw_all(&mut random);
        let (outputs, mut input, go) = guest.attach();
        let mut from = reader(outputs);
        begin(&mut from, &mut input).await;
        while viewer.sizes < connection || viewer.rgb != guest.rgb() {
            viewer.read_update(&mut from).await;
        }
        for _ in 0..5 {
            let (x, y) = (random.random_range(0..333), random.random_range(0..130));
            guest.draw(x, y, random.next_u32() & 0xff_ffff | 1);
            request(&mut input, true).await;
            viewer.read_update(&mut from).await;
            assert!(viewer.rgb == guest.rgb());
        }
        go.send(()).unwrap();
        assert_eq!(from.read(&mut [0]).await.unwrap(), 0, "it ends between two messages");
    }
}

#[tokio::test]
async fn nothing_is_sent_while_nothing_changes() {
    let guest = Guest::new(100, 100);
    let (outputs, mut input, _stay) = guest.attach();
    let mut from = reader(outputs);
    begin(&mut from, &mut input).await;
    let mut viewer = TightViewer::new(&guest);
    viewer.read_update(&mut from).await;
    assert!(viewer.read_update(&mut from).await < 40, "one colour");
    request(&mut input, true).await;
    let update = viewer.read_update(&mut from);
    assert!(tokio::time::timeout(Duration::from_secs(1), update).await.is_err());
}

/// Random input gets a response or an error, and the next viewer is still served.
#[tokio::test]
async fn invalid_input_ends_only_that_connection() {
    let mut random = StdRng::seed_from_u64(3);
    let guest = Guest::new(64, 64);
    for _ in 0..200 {
        let (outputs, mut input, _stay) = guest.attach();
        let mut from = reader(outputs);
        if random.random() {
            begin(&mut from, &mut input).await;
        }
        let mut rubbish = vec![0; random.random_range(1..200)];
        random.fill_bytes(&mut rubbish);
        rubbish[0] %= 8;
        let _ = input.write_all(&rubbish).await;
        drop(input);
        // The connection must end, with or without an error.
        let _ = from.read_to_end(&mut Vec::new()).await;
    }
    let (outputs, input, _stay) = guest.attach();
    let mut viewer = drover_rfb::Viewer::connect(reader(outputs), input).await.unwrap();
    viewer.picture().await.unwrap();
}

/// Old viewers use true-colour formats with less than one byte per channel.
#[tokio::test]
async fn a_viewer_chooses_the_format() {
    let guest = Guest::new(64, 16);
    guest.draw(0, 0, 0xff_0000);
    let (outputs, mut input, _stay) = guest.attach();
    let mut from = reader(outputs);
    let init = handshake::connect(&mut from, &mut input).await.unwrap();
    assert_eq!((init.name.as_str(), init.format), ("web1", PixelFormat::XRGB));
    // 8 bits: 2 of blue, 3 of green, 3 of red.
    input.write_all(&[0, 0, 0, 0, 8, 8, 0, 1, 0, 7, 0, 7, 0, 3, 0, 3, 6, 0, 0, 0]).await.unwrap();
    request(&mut input, false).await;
    let mut update = [0; 4 + 12 + 64 * 16];
    from.read_exact(&mut update).await.unwrap();
    assert_eq!(update[16..18], [7, 0]);
}
