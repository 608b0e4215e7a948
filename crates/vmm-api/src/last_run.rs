//! The files in which a VMM leaves its guest's output, so that users can read it after the guest
//! has stopped. They are in the domain's state directory, next to the exit record.

/// The end of the serial console's output. It is appended to while the guest runs, and is absent
/// until there is output.
pub const LOG_FILE: &str = "console.log";
/// The number of bytes at the end of the log that are shown. The file may have twice as many.
pub const LOG_BYTES: usize = 256 << 10;
/// The screen when the VMM exited: a PNG image with 8-bit RGB pixels, not interlaced. It is absent
/// if the guest had no graphics device, the screen was black, or the VMM was killed.
pub const SCREEN_FILE: &str = "screen.png";
/// The largest width and height of a screen.
pub const SCREEN_SIZE_MAX: (u16, u16) = (1920, 1200);
