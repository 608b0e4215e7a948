//! The controller's build script.

#[allow(dead_code, unreachable_pub, reason = "the library uses the rest")]
#[path = "../src/version/number.rs"]
mod number;
#[path = "../src/version/registry.rs"]
mod registry;
mod version_rules;
mod web_ui;

use std::env;

use number::ClusterVersion;

type Outcome = Result<(), Box<dyn std::error::Error>>;

fn main() -> Outcome {
    // The location of a prebuilt RocksDB.
    if let Ok(directory) = env::var("DEP_DROVER_ROCKSDB_RPATH") {
        println!("cargo:rustc-link-arg=-Wl,-rpath,{directory}");
    }
    version_rules::generate()?;
    web_ui::embed()
}
