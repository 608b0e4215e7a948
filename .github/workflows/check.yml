name: check

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      CARGO_INCREMENTAL: "0"
      DROVER_REQUIRE_ADVISORIES: "1"
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install the Rust version of Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component rustfmt,clippy
          rustup default "$version"
      - uses: actions/setup-node@v7
        with:
          node-version-file: console/package.json
      - uses: actions/cache@v6
        with:
          path: |
            ~/.cargo/registry
            ~/.cache/drover
            target
          key: check-${{ hashFiles('Cargo.toml', 'Cargo.lock') }}
      - run: make check SUDO=sudo
      - run: make lint
