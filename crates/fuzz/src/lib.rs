//! Runs a unit test as a fuzz target.
//!
//! A target is a test named `fuzz_NAME` that calls [`run`]. As an ordinary test it checks its seeds, and
//! the inputs in the crate's `fuzz-inputs/NAME`, each of which has shown a bug. `scripts/fuzz` compiles
//! the same test with coverage counters, and links libFuzzer, which then mutates those inputs.
//!
//! cargo-fuzz would need a separate crate, which can use neither private items nor the tests' drivers,
//! and a second build of all dependencies.

mod libfuzzer;
mod script;

use std::fs;
use std::path::Path;

pub use script::{Action, Script, actions};

/// Calls `target`, which panics if it finds a bug, with each input.
///
/// # Panics
/// There are no seeds, or a kept input cannot be read.
pub fn run(name: &str, seeds: impl IntoIterator<Item = Vec<u8>>, mut target: impl FnMut(&[u8])) {
    let seeds = seeds.into_iter().enumerate();
    let mut inputs: Vec<_> = seeds.map(|(index, seed)| (format!("seed-{index}"), seed)).collect();
    assert!(!inputs.is_empty(), "{name} has no seeds");
    // Cargo runs tests in the crate's directory.
    for entry in fs::read_dir(Path::new("fuzz-inputs").join(name)).into_iter().flatten().flatten() {
        let input = fs::read(entry.path()).expect("a readable input");
        inputs.push((entry.file_name().to_string_lossy().into_owned(), input));
    }
    if let Some(directory) = std::env::var_os("DROVER_FUZZ_DIRECTORY") {
        return libfuzzer::run(&Path::new(&directory).join(name), &inputs, &mut target);
    }
    for (name, input) in inputs {
        println!("input {name}");
        target(&input);
    }
}
