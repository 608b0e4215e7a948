//! No code: only features of dependencies (see `Cargo.toml`).
