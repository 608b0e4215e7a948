//! Writes MIME messages, which add Drover's own part to the tenant's user data.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

const BOUNDARY: &str = "drover-seed-boundary";

/// A message of these parts, each of which may be a message itself.
pub(super) fn message(parts: &[String]) -> String {
    let parts: String = parts.iter().map(|part| format!("\n--{BOUNDARY}\n{part}")).collect();
    format!(
        "Content-Type: multipart/mixed; boundary=\"{BOUNDARY}\"\nMIME-Version: 1.0\n\
         {parts}\n--{BOUNDARY}--\n"
    )
}

/// A MIME part. In base64, Python's parser keeps text that is not ASCII.
pub(super) fn part(kind: &str, name: &str, content: &str) -> String {
    /// 76 characters of base64.
    const LINE_BYTES: usize = 57;
    let lines = content.as_bytes().chunks(LINE_BYTES).map(|line| BASE64.encode(line) + "\n");
    format!(
        "Content-Type: {kind}\nContent-Disposition: attachment; filename=\"{name}\"\n\
         Content-Transfer-Encoding: base64\n\n{}",
        lines.collect::<String>()
    )
}
