//! The code that the lab's guests share with the lab itself. Their init is in `main.rs`.

pub mod probe;

/// A plaintext marker. The lab's switch counts the frames that contain repetitions of it.
pub const MARK: &[u8; 16] = b"drover readable\n";

/// The directory in the initramfs with the modules that are loaded only for a device that is present.
pub const DRIVER_DIR: &str = "drivers";
