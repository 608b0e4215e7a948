//! Compresses messages with zstd, but only while the link is the limit.
//!
//! A message is compressed if earlier data still waits for the link, so the time is free, and if
//! the connection is slower than one core compresses. Otherwise it is sent at once. A sender that
//! cannot compress everything in time therefore alternates, and keeps the link busy.

use std::io;
use std::time::{Duration, Instant};

/// Level 1 shrinks a Debian root to 35 % at 170 MB per CPU second. Level 3 reaches 32 %, at 100 MB.
const LEVEL: i32 = 1;
/// Connections that are faster than this gain nothing, even if they have a backlog.
const SLOW_BYTES_PER_SECOND: f64 = 150e6;
/// The time over which a connection's speed is measured.
const WINDOW: Duration = Duration::from_millis(100);
/// A message that shrinks by less than this part of its length is not worth decompressing.
const GAIN_DIVISOR: usize = 32;

/// The compressor of one connection.
pub struct Compressor {
    /// Created on first use, because it takes about 1 MiB.
    context: Option<zstd::bulk::Compressor<'static>>,
    window_start: Instant,
    window_bytes: u64,
    is_slow: bool,
}

impl Default for Compressor {
    fn default() -> Self {
        Self { context: None, window_start: Instant::now(), window_bytes: 0, is_slow: false }
    }
}

impl std::fmt::Debug for Compressor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Compressor").field("is_slow", &self.is_slow).finish_non_exhaustive()
    }
}

impl Compressor {
    /// Records that the connection has taken a message of this length.
    pub fn count_sent(&mut self, bytes: usize, now: Instant) {
        self.window_bytes += bytes as u64;
        let elapsed = now.saturating_duration_since(self.window_start);
        if elapsed >= WINDOW {
            self.is_slow =
                (self.window_bytes as f64) < SLOW_BYTES_PER_SECOND * elapsed.as_secs_f64();
            (self.window_start, self.window_bytes) = (now, 0);
        }
    }

    /// Whether to compress the next message. `has_backlog` tells whether data is waiting.
    pub fn is_worthwhile(&self, has_backlog: impl FnOnce() -> bool) -> bool {
        self.is_slow && has_backlog()
    }

    /// Replaces `output` with the compressed `data`. Returns false if `data` should be sent as it is.
    pub fn compress(&mut self, data: &[u8], output: &mut Vec<u8>) -> bool {
        if self.context.is_none() {
            self.context = zstd::bulk::Compressor::new(LEVEL).ok();
        }
        output.clear();
        output.reserve(zstd::zstd_safe::compress_bound(data.len()));
        let length = self.context.as_mut().and_then(|it| it.compress_to_buffer(data, output).ok());
        length.is_some_and(|length| length < data.len() - data.len() / GAIN_DIVISOR)
    }
}

/// Decompresses a message into the beginning of `output`, and returns its length.
///
/// # Errors
/// The message is invalid, or longer than `output`.
pub fn decompress(message: &[u8], output: &mut [u8]) -> io::Result<usize> {
    zstd::bulk::decompress_to_buffer(message, output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_connection_with_a_backlog_compresses() {
        let mut compressor = Compressor::default();
        let start = compressor.window_start;
        compressor.count_sent(12_000_000, start + WINDOW);
        assert!(compressor.is_worthwhile(|| true) && !compressor.is_worthwhile(|| false));
        compressor.count_sent(120_000_000, start + 2 * WINDOW);
        assert!(!compressor.is_worthwhile(|| true));
    }

    #[test]
    fn random_data_stays_as_it_is_and_output_is_bounded() {
        let (mut compressor, mut packed) = (Compressor::default(), Vec::new());
        assert!(!compressor.compress(&crate::digest::random_key().unwrap(), &mut packed));
        assert!(compressor.compress(&[7; 9000], &mut packed));
        let mut output = [0; 9000];
        assert!(decompress(&packed, &mut output[1..]).is_err());
        assert_eq!(decompress(&packed, &mut output).unwrap(), 9000);
        assert_eq!(output, [7; 9000]);
    }
}
