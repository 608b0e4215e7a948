//! Finds a prebuilt RocksDB, or compiles the one in `librocksdb-sys` with that crate's definitions.

mod libstdcxx;

use std::path::{Path, PathBuf};
use std::{env, fs};

/// What `.cargo/config.toml` sets `ROCKSDB_LIB_DIR` to. With any other value `librocksdb-sys` has
/// a library already: its own, or one that the environment names.
const COMPILED_HERE: &str = "compiled-by-drover-rocksdb";
/// A piece ends after so many bytes of sources: 9 pieces, which two to eight cores compile evenly.
const PIECE_BYTES: u64 = 1 << 20;

const DEFINITIONS: [&str; 10] = [
    "NDEBUG",
    "HAVE_ALIGNED_NEW",
    "HAVE_UINT128_EXTENSION",
    "OS_LINUX",
    "ROCKSDB_PLATFORM_POSIX",
    "ROCKSDB_LIB_IO_POSIX",
    "ROCKSDB_SCHED_GETCPU_PRESENT",
    "ROCKSDB_AUXV_GETAUXVAL_PRESENT",
    "ROCKSDB_FALLOCATE_PRESENT",
    "ROCKSDB_RANGESYNC_PRESENT",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if env::var("ROCKSDB_LIB_DIR").as_deref() != Ok(COMPILED_HERE) {
        return Ok(());
    }
    // `cargo clippy` runs this script once more, for itself, and links nothing.
    if env::var_os("CLIPPY_ARGS").is_some() {
        return Ok(());
    }
    let sources = PathBuf::from(env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?);
    let out = PathBuf::from(env::var("OUT_DIR")?);
    println!("cargo:rustc-link-search=native={}", out.display());
    // Only this library: the others in its directory must not replace those that crates compile.
    let link = out.join("librocksdb.so");
    let _ = fs::remove_file(&link);
    let _ = fs::remove_file(out.join(libstdcxx::LINKER_SCRIPT));
    if let Some(directory) = prebuilt(&sources) {
        let library = directory.join("librocksdb.so");
        println!("cargo:rerun-if-changed={}", library.display());
        println!("cargo:rpath={}", directory.display());
        return Ok(std::os::unix::fs::symlink(library, link)?);
    }
    libstdcxx::link_statically(&out)?;
    let mut build = cc::Build::new();
    build.cpp(true).std("c++20").warnings(false).debug(false);
    build.includes([&sources, &sources.join("rocksdb"), &sources.join("rocksdb/include")]);
    build.flag("-include").flag("cstdint");
    for name in DEFINITIONS {
        build.define(name, "1");
    }
    build.file(sources.join("build_version.cc"));
    build.files(write_pieces(&sources, &out)?);
    // `librocksdb-sys` names the library; the linker is only told where it is.
    build.cargo_metadata(false);
    // Cargo runs this script again when its file is newer, as it is in each new clone.
    let tool = build.try_get_compiler()?;
    let recipe = format!("{:?} {:?}\n{}", tool.path(), tool.args(), include_str!("build.rs"));
    let compiled = out.join("compiled-by");
    if !fs::read_to_string(&compiled).is_ok_and(|last| last == recipe) {
        fs::write(&compiled, "")?;
        build.try_compile("rocksdb")?;
        fs::write(&compiled, recipe)?;
    }
    Ok(())
}

/// The directory in which `scripts/setup` has installed the version of RocksDB that is in `sources`.
fn prebuilt(sources: &Path) -> Option<PathBuf> {
    println!("cargo:rerun-if-env-changed=DROVER_STATIC_ROCKSDB");
    if env::var("PROFILE").ok()? != "debug" || env::var_os("DROVER_STATIC_ROCKSDB").is_some() {
        return None;
    }
    // The directory of the crate is named like librocksdb-sys-0.19.0+11.8.1.
    let (_, version) = sources.file_name()?.to_str()?.split_once('+')?;
    let cache = env::var_os("DROVER_CACHE").map(PathBuf::from);
    let cache = cache.or_else(|| Some(env::home_dir()?.join(".cache/drover")))?;
    let directory = cache.join(format!("tools/conda-rocksdb-{version}/lib"));
    directory.join("librocksdb.so").exists().then_some(directory)
}

/// Writes files that include the sources in their own order, so that neighbours share a piece.
fn write_pieces(sources: &Path, out: &Path) -> Result<Vec<PathBuf>, Box<dyn std::error::Error>> {
    let list = fs::read_to_string(sources.join("rocksdb_lib_sources.txt"))?;
    // The crate brings its own version of this one.
    let names =
        list.lines().map(str::trim).filter(|n| !n.is_empty() && *n != "util/build_version.cc");
    let mut pieces = vec![(0, String::new())];
    for name in names {
        let bytes = fs::metadata(sources.join("rocksdb").join(name))?.len();
        if pieces.last().is_some_and(|(size, _)| size + bytes > PIECE_BYTES) {
            pieces.push((0, String::new()));
        }
        if let Some((size, text)) = pieces.last_mut() {
            *size += bytes;
            text.push_str(&format!("#include \"{name}\"\n"));
        }
    }
    let mut paths = Vec::new();
    for (number, (_, text)) in pieces.iter().enumerate() {
        let path = out.join(format!("piece{number}.cc"));
        fs::write(&path, text)?;
        paths.push(path);
    }
    Ok(paths)
}
