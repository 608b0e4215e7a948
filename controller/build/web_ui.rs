//! Embeds the web UI in the controller, with its libraries from the npm registry.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::Outcome;

/// Files and folders of `console/node_modules`. They are served unchanged, below `/lib/`.
const LIBRARIES: &[&str] = &[
    "@noble/hashes/LICENSE",
    "@noble/hashes/_blake.js",
    "@noble/hashes/_md.js",
    "@noble/hashes/_u64.js",
    "@noble/hashes/blake2.js",
    "@noble/hashes/blake3.js",
    "@noble/hashes/utils.js",
    "@novnc/novnc/LICENSE.txt",
    "@novnc/novnc/core",
    "@novnc/novnc/vendor",
    "@xterm/addon-fit/LICENSE",
    "@xterm/addon-fit/lib/addon-fit.mjs",
    "@xterm/xterm/LICENSE",
    "@xterm/xterm/css/xterm.css",
    "@xterm/xterm/lib/xterm.mjs",
    "htm/LICENSE",
    "htm/dist/htm.mjs",
    "preact/LICENSE",
    "preact/dist/preact.mjs",
    "preact/hooks/dist/hooks.mjs",
    "uplot/LICENSE",
    "uplot/dist/uPlot.esm.js",
    "uplot/dist/uPlot.min.css",
];

pub(crate) fn embed() -> Outcome {
    let console = Path::new(&env::var("CARGO_MANIFEST_DIR")?).join("../console");
    println!("cargo:rerun-if-changed=../console/src");
    println!("cargo:rerun-if-changed=../console/package-lock.json");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let mut list = String::new();
    match libraries(&console, &out) {
        Ok(libraries) => {
            add(&mut list, "", &console.join("src"))?;
            for name in LIBRARIES {
                add(&mut list, &format!("/lib/{name}"), &libraries.join(name))?;
            }
        }
        Err(error) => {
            // A missing file makes cargo try again at the next build.
            println!("cargo:rerun-if-changed=../console/node_modules");
            println!("cargo:warning=building the controller without the web UI: {error}");
        }
    }
    Ok(fs::write(out.join("console.rs"), format!("&[{list}]"))?)
}

/// The directory of the libraries. `scripts/console` downloads them into a checkout. `cargo install`
/// does not run it, and must not change its sources, so they are downloaded into `out`.
fn libraries(console: &Path, out: &Path) -> Result<PathBuf, Box<dyn std::error::Error>> {
    if console.join("node_modules").exists() {
        println!("cargo:rerun-if-changed=../console/node_modules/.package-lock.json");
        return Ok(console.join("node_modules"));
    }
    for name in ["package.json", "package-lock.json"] {
        fs::write(out.join(name), fs::read(console.join(name))?)?;
    }
    let output = Command::new("npm")
        .args(["ci", "--omit=dev", "--ignore-scripts", "--no-audit", "--no-fund"])
        .current_dir(out)
        .output()
        .map_err(|error| format!("install npm, which downloads its libraries ({error})"))?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr).replace('\n', " ");
        return Err(format!("npm could not download its libraries: {errors}").into());
    }
    Ok(out.join("node_modules"))
}

fn add(list: &mut String, url: &str, path: &Path) -> Outcome {
    if !path.is_dir() {
        return Ok(writeln!(
            list,
            "({url:?}, {:?}),",
            fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?
        )?);
    }
    let mut names = fs::read_dir(path)?
        .map(|entry| entry.map(|entry| entry.file_name()))
        .collect::<Result<Vec<_>, _>>()?;
    names.sort();
    // Skip hidden files, such as editor swap files.
    names.retain(|name| !name.to_string_lossy().starts_with('.'));
    names
        .iter()
        .try_for_each(|name| add(list, &format!("{url}/{}", name.display()), &path.join(name)))
}
