#!/usr/bin/env bash
# Functions for the scripts that keep downloads and builds in the user's cache directory, where all clones find them.

CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/arpanet2

# Sets `directory` to the entry for a name and a version: cached NAME VERSION COMMAND...
# Unless the entry is complete, the command fills the empty directory first. A concurrent call waits for it.
cached() {
    directory=$CACHE/$1-$(sha256sum <<<"$2" | cut -c1-12)
    mkdir -p "$CACHE"
    {
        flock 9
        if [ ! -e "$directory/.version" ]; then
            rm -rf --one-file-system "$directory"
            mkdir "$directory"
            "${@:3}" >&2 9>&-
            echo "$2" >"$directory/.version"
        fi
    } 9>"$directory.lock"
}

# Prints the address of the Debian mirror that apt is configured to use.
debian_mirror() {
    # shellcheck disable=SC2016 # apt expands the variable.
    apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' 'Label: Debian' | sed -n 1p | grep . || {
        printf 'error: apt has no Debian mirror\nhint: on Debian, run apt-get update\n' >&2
        return 1
    }
}
