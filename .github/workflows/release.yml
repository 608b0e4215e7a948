name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  release:
    runs-on: ubuntu-24.04
    # Programs that are built on Debian 12 need only the C library of RHEL 9.
    container: rust:bookworm
    defaults:
      run:
        shell: bash
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$PWD"
          apt-get update && apt-get install -y gh
      - name: Check that the tag is the version of Cargo.toml
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install the Rust version of Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component rustfmt,clippy
          rustup default "$version"
      - name: Build before the signing key is present
        run: make packages site
      - run: packaging/check-el9 dist/*.rpm
      - name: Sign
        env:
          SECRET_KEY: ${{ secrets.DROVER_SIGNING_KEY }}
        run: |
          gpg --batch --import <<<"$SECRET_KEY"
          unset SECRET_KEY
          key=$(gpg --list-secret-keys --with-colons | awk -F: '$1 == "fpr" { print $10; exit }')
          make release DROVER_SIGNING_KEY="$key"
      - name: Publish a draft
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." dist/release/*
