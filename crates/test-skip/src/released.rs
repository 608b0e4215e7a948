//! The data that releases have written, which `e2e/tests/released.rs` records.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Unpacks each archive of `e2e/released` below `dir`. Returns the minor versions with their directories.
///
/// # Panics
/// There is no archive, or one is damaged.
#[must_use]
pub fn unpack(dir: &Path) -> Vec<(u8, PathBuf)> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../e2e/released");
    let archives = (1..=u8::MAX).map(|minor| (minor, source.join(format!("0.{minor}.0.tar.xz"))));
    let unpack = |(minor, archive): (u8, PathBuf)| {
        let mut tar = Command::new("tar");
        tar.args(["--one-top-level", "--no-same-owner", "--warning=no-timestamp", "-xf"]);
        let status = tar.arg(&archive).current_dir(dir).status();
        assert!(status.is_ok_and(|status| status.success()), "{}", archive.display());
        (minor, dir.join(format!("0.{minor}.0")))
    };
    let all = Vec::from_iter(archives.filter(|(_, archive)| archive.exists()).map(unpack));
    assert!(!all.is_empty(), "{} has no archive", source.display());
    all
}
