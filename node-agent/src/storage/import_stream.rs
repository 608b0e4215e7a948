//! Bridges an async byte stream to a blocking reader. The end of the stream is an explicit message,
//! so an interrupted stream is a read error and never a truncated file.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use tokio::sync::mpsc;

use super::TransferProgress;

/// Maximum number of buffered chunks before the writer waits for the reader.
const PIECES_MAX: usize = 4;

/// The async writing half.
#[derive(Debug)]
pub(super) struct StreamWriter {
    pieces: mpsc::Sender<Piece>,
}

/// The blocking reading half.
#[derive(Debug)]
pub(super) struct StreamReader {
    pieces: mpsc::Receiver<Piece>,
    piece: Bytes,
    ended: bool,
    progress: Arc<TransferProgress>,
    read: u64,
}

#[derive(Debug)]
enum Piece {
    Data(Bytes),
    End,
}

/// The reader was dropped. Its owner reports the cause.
#[derive(Debug)]
pub(super) struct ReaderGone;

/// Creates both ends. The bytes that are read are counted in `progress`.
pub(super) fn import_stream(progress: Arc<TransferProgress>) -> (StreamWriter, StreamReader) {
    let (sender, pieces) = mpsc::channel(PIECES_MAX);
    let reader = StreamReader { pieces, piece: Bytes::new(), ended: false, progress, read: 0 };
    (StreamWriter { pieces: sender }, reader)
}

impl StreamWriter {
    pub(super) async fn data(&self, bytes: Bytes) -> Result<(), ReaderGone> {
        self.pieces.send(Piece::Data(bytes)).await.map_err(|_| ReaderGone)
    }

    /// Tells the reader that the stream is complete.
    pub(super) async fn end(self) -> Result<(), ReaderGone> {
        self.pieces.send(Piece::End).await.map_err(|_| ReaderGone)
    }
}

impl Read for StreamReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() && !self.ended {
            match self.pieces.blocking_recv() {
                Some(Piece::Data(piece)) => self.piece = piece,
                Some(Piece::End) => self.ended = true,
                None => {
                    let reason = "the stream was interrupted";
                    return Err(io::Error::new(io::ErrorKind::UnexpectedEof, reason));
                }
            }
        }
        let count = buffer.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut buffer[..count]);
        self.read += count as u64;
        self.progress.set(self.read, self.progress.total());
        Ok(count)
    }
}
