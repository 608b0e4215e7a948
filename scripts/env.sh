# shellcheck shell=bash
# The cache and the tools installed in it. Source it after lib.sh, from the top of the source tree.

export DROVER_CACHE=${DROVER_CACHE:-$HOME/.cache/drover}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}
PATH=$HOME/.cargo/bin:$DROVER_CACHE/tools/bin:$PATH

# cargo_tool CRATE: installs a cargo subcommand into the cache if it is missing. Unoptimised, which compiles faster.
cargo_tool() {
    command -v "$1" >/dev/null && return
    quietly "$1" "compiling $1" env CARGO_PROFILE_DEV_DEBUG=false cargo install --locked --debug "$1" \
        --root "$DROVER_CACHE/tools" --target-dir "$DROVER_CACHE/target-tools" || return
    rm -rf "$DROVER_CACHE/target-tools"
}

# conda_package NAME [SPECIFICATION]: installs conda-forge's build in tools/conda-NAME. Fails without micromamba.
conda_package() {
    local prefix=$DROVER_CACHE/tools/conda-$1
    [ ! -e "$prefix/.complete" ] || return 0
    command -v micromamba >/dev/null || return
    rm -rf "$prefix"
    quietly conda "installing $1 from conda-forge" \
        micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "${2:-$1}" &&
        touch "$prefix/.complete"
}

# prebuilt_cargo_tool CRATE: like cargo_tool, but saves minutes with conda-forge's build where micromamba is installed.
prebuilt_cargo_tool() {
    if ! command -v "$1" >/dev/null && conda_package "$1"; then
        mkdir -p "$DROVER_CACHE/tools/bin"
        ln -sf "$DROVER_CACHE/tools/conda-$1/bin/$1" "$DROVER_CACHE/tools/bin/$1"
    fi
    cargo_tool "$1"
}
