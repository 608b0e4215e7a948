# shellcheck shell=bash
# Precedes each script that manual.py runs. The script defines `api`.
set -Eeuo pipefail
trap 'echo "failed: $BASH_COMMAND" >&2' ERR

# Deletes a tenant as soon as its terminated domains are gone.
delete_tenant() {
    local deadline=$((SECONDS + 600))
    until api DELETE "$1"; do
        [ "$SECONDS" -lt "$deadline" ] || return 1
        sleep 2
    done
}
