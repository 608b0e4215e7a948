//! Enables transparent huge pages for guest memory, which speed up address translation. VMMs
//! request them with `madvise`, but guest memory is a memfd, for which Linux honours the request
//! only if `shmem_enabled` allows it. The default is `never`.

use std::path::Path;
use std::{fs, io};

/// The kernel's setting for shared memory.
pub(crate) const SETTING: &str = "/sys/kernel/mm/transparent_hugepage/shmem_enabled";

/// Enables huge pages for VMMs. Only `never` is overridden; operators opt out with `deny`. If the
/// setting cannot be changed, guests use small pages.
pub fn enable() {
    match advise(Path::new(SETTING)) {
        Ok(None) => tracing::info!("enabled huge pages for guests: set {SETTING} to `advise`"),
        Ok(Some(setting)) => tracing::info!(setting, "leaving {SETTING} unchanged"),
        Err(error) => {
            tracing::warn!(%error, "huge pages are unavailable to guests: cannot set {SETTING} to `advise`");
        }
    }
}

/// Changes `never` to `advise`. Any other setting is returned unchanged.
fn advise(file: &Path) -> io::Result<Option<String>> {
    let setting = chosen(file)?;
    if setting != "never" {
        return Ok(Some(setting));
    }
    fs::write(file, "advise")?;
    Ok(None)
}

/// Reads the active setting, shown in brackets: `always within_size advise [never] deny force`.
pub(crate) fn chosen(file: &Path) -> io::Result<String> {
    let text = fs::read_to_string(file)?;
    Ok(text.split(['[', ']']).nth(1).ok_or(io::ErrorKind::InvalidData)?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_never_is_changed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let after = |text: &str| {
            fs::write(file.path(), text).unwrap();
            let setting = advise(file.path()).unwrap();
            (setting, fs::read_to_string(file.path()).unwrap())
        };
        assert_eq!(
            after("always within_size advise [never] deny force\n"),
            (None, "advise".to_owned())
        );
        for text in
            ["always within_size advise never [deny] force\n", "[always] within_size never\n"]
        {
            let setting = text.split(['[', ']']).nth(1).map(str::to_owned);
            assert_eq!(after(text), (setting, text.to_owned()));
        }
        assert!(advise(Path::new("/nonexistent")).is_err());
    }
}
