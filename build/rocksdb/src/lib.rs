//! RocksDB's library, for `librocksdb-sys` to be linked with; there is no Rust in here.
//!
//! Development builds use conda-forge's shared library if `scripts/setup` has installed the same
//! version. Release builds, and those with `DROVER_STATIC_ROCKSDB=1`, link a static one, and a static
//! libstdc++.
//!
//! `librocksdb-sys` would compile RocksDB's 343 files one by one, and the compiler would read the
//! same headers 343 times. Here `build.rs` compiles the same sources in a few pieces that include
//! many files each (a unity build, as RocksDB's own Makefile has one). `.cargo/config.toml` sets
//! `ROCKSDB_LIB_DIR`, which tells `librocksdb-sys` to compile nothing and to link a library called
//! `rocksdb`. With that variable set to a folder, the library in there is linked instead.
