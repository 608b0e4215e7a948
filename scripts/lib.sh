# Shared by the scripts here: messages, packages, and what this machine's apt is configured with.
# Nothing names a host: mirrors, proxies and keys are those the machine already uses.

say() { printf '==> %s\n' "$*" >&2; }
die() { printf 'error: %s\n' "$*" >&2; exit 1; }

# heartbeat TEXT COMMAND...: runs a command, and prints the text every 15 s until it ends.
heartbeat() {
    local text=$1 start=$SECONDS pipe status=0; shift
    # The reader ends when this shell closes the pipe or exits.
    exec {pipe}> >(until read -rt 15 || [ $? = 1 ]; do printf '    still %s (%d s)\n' "$text" $((SECONDS - start)) >&2; done)
    "$@" {pipe}>&- || status=$?
    exec {pipe}>&-
    return "$status"
}

# quietly NAME TEXT COMMAND...: announces a step, and sends its output to logs/NAME.log. Shows its end after a failure.
quietly() {
    local log=${DROVER_CACHE:-$HOME/.cache/drover}/logs/$1.log text=$2; shift 2
    say "$text"
    mkdir -p "${log%/*}"
    heartbeat "$text" logged "$log" "$@" && return
    tail -n 20 "$log" >&2
    printf 'error: %s has failed: see %s\n' "$text" "$log" >&2
    return 1
}
logged() { local log=$1; shift; "$@" >"$log" 2>&1; }

DEBIAN_KEYRING=/usr/share/keyrings/debian-archive-keyring.gpg

# The URI from which this machine gets its own Debian release ("main" of the plain suite).
debian_mirror() {
    local codename uri
    codename=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
    uri=$(apt-get indextargets --format '$(ORIGIN)|$(LABEL)|$(CODENAME)|$(COMPONENT)|$(REPO_URI)' \
            'Created-By: Packages' |
        awk -F'|' -v c="$codename" '$1=="Debian" && $2=="Debian" && $3==c && $4=="main" {print $5; exit}')
    [ -n "$uri" ] || die "apt has no configured source for Debian $codename main (see /etc/apt/sources.list*; run apt-get update)"
    printf '%s\n' "${uri%/}"
}

# apt's proxies and validity checks, one `key "value";` a line, for an apt with another root.
apt_network_options() {
    apt-config dump | grep -E '^Acquire::(https?::[^ ]*|Check-Valid-Until|Check-Date|Retries|ForceIPv[46]) "[^"]+";$' || true
}

installed() { [ "$(dpkg-query -W -f '${db:Status-Status}' "$1" 2>/dev/null)" = installed ]; }

updated=no
apt_update() {
    [ "$updated" = yes ] && return
    quietly apt "updating the package lists" ${SUDO:-} apt-get update -qq
    updated=yes
}
apt_install() {
    [ "$(id -u)" = 0 ] || [ -n "${SUDO:-}" ] || die "missing packages: $*. Install them, or run this again as root or with SUDO=sudo"
    apt_update
    say "apt-get install $*"
    quietly apt "installing packages" ${SUDO:-} env DEBIAN_FRONTEND=noninteractive \
        apt-get install -y -qq --no-install-recommends -o Dpkg::Use-Pty=0 "$@"
}

# Installs those of these packages that are not there.
need() {
    local package missing=()
    for package; do installed "$package" || missing+=("$package"); done
    [ ${#missing[@]} = 0 ] || apt_install "${missing[@]}"
}

# The linters and the tests that run JavaScript need a newer Node.js than Debian's. The build only downloads with npm.
need_node() {
    local wanted=26 found
    found=$(node --version 2>/dev/null) || found=none
    [[ $found =~ ^v([0-9]+) && ${BASH_REMATCH[1]} -ge $wanted ]] || die "Node.js $wanted or newer is needed on PATH (found: $found)"
}
