//! Links the C++ standard library statically, so that the controller also runs on systems with an
//! older one than that of the build machine.

use std::fs;
use std::path::Path;

/// `std::random_device` of GCC 12 refers to this function of glibc 2.36. RHEL 9 has glibc 2.34.
const ARC4RANDOM: &str = "
#include <stdlib.h>
#include <unistd.h>

unsigned arc4random(void) {
    unsigned value;
    if (getentropy(&value, sizeof value) != 0) abort();
    return value;
}
";

/// The file that the linker opens for the `-lstdc++` of `librocksdb-sys`.
pub(crate) const LINKER_SCRIPT: &str = "libstdc++.so";

/// Writes a linker script to `out`, which must be searched before the system's directories.
pub(crate) fn link_statically(out: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let mut compiler = cc::Build::new().cpp(true).try_get_compiler()?.to_command();
    let archive = String::from_utf8(compiler.arg("-print-file-name=libstdc++.a").output()?.stdout)?;
    let archive = archive.trim();
    if !Path::new(archive).is_absolute() {
        println!("cargo:warning=libstdc++.a is not installed: linking the shared library");
        return Ok(());
    }
    let source = out.join("arc4random.c");
    fs::write(&source, ARC4RANDOM)?;
    cc::Build::new().file(source).cargo_metadata(false).try_compile("arc4random")?;
    let script = format!("GROUP(\"{archive}\" \"{}\")\n", out.join("libarc4random.a").display());
    Ok(fs::write(out.join(LINKER_SCRIPT), script)?)
}
