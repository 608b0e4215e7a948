# shellcheck shell=bash
# The cache and the tools installed in it. Source it after lib.sh, from the top of the source tree.

export DROVER_CACHE=${DROVER_CACHE:-$HOME/.cache/drover}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}
PATH=$HOME/.cargo/bin:$DROVER_CACHE/tools/bin:$PATH

# cargo_tool CRATE: installs a cargo subcommand into the cache if it is missing. Unoptimised, which compiles faster.
cargo_tool() {
    command -v "$1" >/dev/null && return
    say "installing $1 (a few minutes, once)"
    CARGO_PROFILE_DEV_DEBUG=false cargo install --quiet --locked --debug "$1" \
        --root "$DROVER_CACHE/tools" --target-dir "$DROVER_CACHE/target-tools" || return
    rm -rf "$DROVER_CACHE/target-tools"
}
