//! Tests of the card as firmware and hostile guests use it.

use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::memory::Layout;

const RED: [u8; 4] = [0, 0, 0xff, 0];
const BLUE: [u8; 4] = [0xff, 0, 0, 0];

fn card() -> (Vga, Arc<Mutex<Option<u64>>>) {
    let memory = Layout::new(2 << 20).with_video().create().unwrap();
    let placed = Arc::new(Mutex::new(None));
    let place = Arc::clone(&placed);
    (Vga::new(memory, VGA_CLASS, Box::new(move |at| *place.lock() = at)), placed)
}

fn set_vbe(vga: &Vga, values: &[(u16, u16)]) {
    for (index, value) in values {
        vga.write_port(0x1ce, &index.to_le_bytes());
        vga.write_port(0x1cf, &value.to_le_bytes());
    }
}

fn get_vbe(vga: &Vga, index: u16) -> u16 {
    let mut value = [0; 2];
    vga.write_port(0x1ce, &index.to_le_bytes());
    vga.read_port(0x1cf, &mut value);
    u16::from_le_bytes(value)
}

fn picture(vga: &Vga) -> Frame {
    let mut frame = Frame::default();
    vga.render(&mut frame);
    frame
}

fn pixel(frame: &Frame, x: usize, y: usize) -> [u8; 4] {
    frame.pixels.as_chunks().0[y * usize::from(frame.width) + x]
}

fn poke(vga: &Vga, address: u64, bytes: &[u8]) {
    vga.memory.write_slice(bytes, GuestAddress(address)).unwrap();
}

#[test]
fn text_is_drawn_with_the_guests_font_and_palette() {
    let (vga, _) = card();
    // 80 by 25 cells of 9 by 16 dots, scrolled by one row, with the cursor in the second cell.
    let crtc = [(1, 79), (7, 0x1f), (9, 0x4f), (0xa, 13), (0xb, 14), (0xd, 80), (0xf, 81)];
    for (index, value) in crtc.into_iter().chain([(0x12, 0x8f), (0x13, 40)]) {
        vga.write_port(0x3d4, &[index, value]);
    }
    for byte in [1, 1, 4, 2] {
        vga.write_port(0x3c0, &[byte]);
    }
    vga.write_port(0x3c8, &[1]);
    vga.write_port(0x3c9, &[0, 0, 63, 63, 0, 0]);
    poke(&vga, 0xa_0000 + 32 * u64::from(b'A') + 2, &[0x81]);
    poke(&vga, 0xb_8000 + 160, &[b'A', 0x14, b' ', 0x14]);
    let frame = picture(&vga);
    assert_eq!((frame.width, frame.height), (720, 400));
    assert_eq!([0, 1, 7, 8].map(|x| pixel(&frame, x, 2)), [RED, BLUE, RED, BLUE]);
    assert_eq!([12, 13, 14, 15].map(|y| pixel(&frame, 9, y)), [BLUE, RED, RED, BLUE]);
}

#[test]
fn linear_modes_have_each_depth() {
    let reds: [(u16, &[u8]); 4] =
        [(15, &[0, 0x7c]), (16, &[0, 0xf8]), (24, &[0, 0, 0xff]), (32, &RED)];
    for (depth, red) in reds {
        let (vga, _) = card();
        poke(&vga, VIDEO_START, &[0xff; 4]);
        set_vbe(&vga, &[(1, 800), (2, 600), (3, depth), (4, 0x41)]);
        assert_eq!(pixel(&picture(&vga), 0, 0), [0; 4], "a new mode starts black");
        set_vbe(&vga, &[(6, 1024), (9, 10)]);
        poke(&vga, VIDEO_START + (12 * 1024 + 3) * red.len() as u64, red);
        let frame = picture(&vga);
        assert_eq!((frame.width, frame.height, pixel(&frame, 3, 2)), (800, 600, RED), "{depth}");
    }
}

#[test]
fn a_banked_mode_draws_through_the_legacy_window() {
    let (vga, _) = card();
    set_vbe(&vga, &[(1, 1024), (2, 768), (3, 32), (5, 0), (4, 1)]);
    poke(&vga, 0xa_0000, &RED);
    set_vbe(&vga, &[(5, 2)]);
    poke(&vga, 0xa_0004, &BLUE);
    let frame = picture(&vga);
    assert_eq!([(0, 0), (0, 32), (1, 32)].map(|(x, y)| pixel(&frame, x, y)), [RED, [0; 4], BLUE]);
}

#[test]
fn grub_draws_through_the_bar_and_finds_the_font_again() {
    let (vga, _) = card();
    poke(&vga, 0xa_0000, &BLUE);
    set_vbe(&vga, &[(5, 0), (4, 0), (1, 800), (2, 600), (3, 32), (4, 1)]);
    poke(&vga, VIDEO_START, &RED);
    assert_eq!(pixel(&picture(&vga), 0, 0), RED);
    set_vbe(&vga, &[(4, 0)]);
    assert_eq!(vga.memory.read_obj::<[u8; 4]>(GuestAddress(0xa_0000)).unwrap(), BLUE);
}

#[test]
fn firmware_finds_the_card_and_places_its_memory() {
    let (vga, placed) = card();
    set_vbe(&vga, &[(0, 0xb0c0), (0, 1), (4, 2)]);
    assert_eq!([0, 1, 3, 10].map(|index| get_vbe(&vga, index)), [0xb0c0, 1920, 32, 128]);
    vga.write_config(0x10, &0xfd00_0000_u32.to_le_bytes());
    assert_eq!(*placed.lock(), None);
    vga.write_config(4, &[3]);
    assert_eq!(*placed.lock(), Some(0xfd00_0000));
    let (other, other_placed) = card();
    other.restore(7, &MachineState { sections: vga.save(7) }).unwrap();
    assert_eq!(*other_placed.lock(), Some(0xfd00_0000));
    vga.write_config(0x10, &[0xff; 4]);
    assert_eq!(*placed.lock(), None);
}

#[test]
fn a_hostile_guest_gets_a_bounded_picture_that_migrates() {
    let mut random = StdRng::seed_from_u64(37);
    let (vga, _) = card();
    let ports: Vec<u16> = (0x1c0..0x3e0).filter(|port| Registers::owns(*port)).collect();
    for _ in 0..150 {
        for _ in 0..200 {
            let port = ports[random.random_range(0..ports.len())];
            let mut data = random.random::<[u8; 4]>()[..1 << random.random_range(0..3)].to_vec();
            match random.random_range(0..8) {
                0 => assert!(vga.read_port(port, &mut data)),
                1 => {
                    let value = random.random::<u16>() >> random.random_range(0..16);
                    set_vbe(&vga, &[(random.random_range(0..12), value)]);
                }
                2 => set_vbe(&vga, &[(3, [8, 15, 16, 24, 32][random.random_range(0..5)])]),
                _ => assert!(vga.write_port(port, &data)),
            }
        }
        let frame = picture(&vga);
        assert!(frame.width <= 1920 && frame.height <= 1200);
        assert_eq!(frame.pixels.len(), 4 * usize::from(frame.width) * usize::from(frame.height));
        let other = Vga::new(vga.memory.clone(), VGA_CLASS, Box::new(|_| ()));
        other.restore(0, &MachineState { sections: vga.save(0) }).unwrap();
        assert!(picture(&other) == frame);
    }
}
