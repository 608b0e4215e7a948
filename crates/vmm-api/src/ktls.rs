//! Kernel TLS (kTLS): installs the keys with which the kernel encrypts a migration connection.

use std::io;
use std::net::TcpStream;
use std::os::fd::AsRawFd;

/// `TLS_1_3_VERSION` and `TLS_CIPHER_AES_GCM_128` of `linux/tls.h`.
const TLS_1_3: u16 = 0x0304;
const AES_GCM_128: u16 = 51;
const TLS_TX: libc::c_int = 1;
const TLS_RX: libc::c_int = 2;
const TLS_RX_EXPECT_NO_PAD: libc::c_int = 4;

/// `tls12_crypto_info_aes_gcm_128` of `linux/tls.h`. Each key is used for one direction of one
/// connection, so that all can begin with the same nonce.
#[repr(C)]
struct CryptoInfo {
    version: u16,
    cipher: u16,
    nonce: [u8; 8],
    key: [u8; 16],
    salt: [u8; 4],
    sequence: [u8; 8],
}

/// Makes the kernel encrypt outgoing data with `out` and decrypt incoming data with `back`.
pub fn encrypt(stream: &TcpStream, out: &[u8; 32], back: &[u8; 32]) -> io::Result<()> {
    set(stream, libc::IPPROTO_TCP, libc::TCP_ULP, b"tls")?;
    for (direction, key) in [(TLS_TX, out), (TLS_RX, back)] {
        let info = CryptoInfo {
            version: TLS_1_3,
            cipher: AES_GCM_128,
            nonce: [0; 8],
            key: *key.first_chunk().unwrap_or(&[0; 16]),
            salt: [0; 4],
            sequence: [0; 8],
        };
        // SAFETY: the struct has no padding, because every field is naturally aligned.
        let bytes = unsafe {
            std::slice::from_raw_parts((&raw const info).cast::<u8>(), size_of::<CryptoInfo>())
        };
        set(stream, libc::SOL_TLS, direction, bytes)?;
    }
    // The sender never pads, so the kernel can decrypt directly into the reader's buffer. Linux
    // before 6.0 lacks the option, and makes a copy.
    let _ = set(stream, libc::SOL_TLS, TLS_RX_EXPECT_NO_PAD, &1u32.to_ne_bytes());
    Ok(())
}

fn set(stream: &TcpStream, level: i32, name: i32, value: &[u8]) -> io::Result<()> {
    let (fd, length) = (stream.as_raw_fd(), value.len() as libc::socklen_t);
    // SAFETY: the kernel reads `length` bytes, the size of the slice.
    match unsafe { libc::setsockopt(fd, level, name, value.as_ptr().cast(), length) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
