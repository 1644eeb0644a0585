#!/bin/sh
# Installs Gossamer for this user on Linux or a Mac. It needs only curl or wget, and can be run again.
#   sh install.sh SOURCE [VERSION]
# SOURCE is the address or path of the repository, or of a wheel. VERSION is a tag, a branch or a commit.
set -eu
root=${XDG_DATA_HOME:-$HOME/.local/share}/gossamer-program

fail() {
    printf 'error %s\nfix   %s\n' "$1" "$2" >&2
    exit 1
}

find_uv() {
    for uv in uv "$root/uv/uv"; do
        case $("$uv" --version 2>/dev/null) in "" | "uv 0."[0-9].* | "uv 0.1"[0-3].*) ;; *) return ;; esac
    done
    url=https://astral.sh/uv/0.14.1/install.sh
    curl -LsSf "$url" >"$work/uv.sh" || wget -qO "$work/uv.sh" "$url" ||
        fail "uv could not be downloaded" "check the connection and install curl, or install uv 0.14 or later yourself"
    UV_UNMANAGED_INSTALL=$root/uv sh "$work/uv.sh" --quiet
}

dulwich() { # It does the work of git, which may be missing.
    "$uv" tool run --python "$python" 'dulwich>=1,<2' "$@" >"$work/git.log" 2>&1
}

install_gossamer() (
    source=${1:?usage: sh install.sh SOURCE [VERSION]} version=${2:-} python=${UV_PYTHON:-3.14}
    echo "Installing Gossamer from $source into $root"
    export UV_CACHE_DIR="${UV_CACHE_DIR:-$root/cache}" UV_PYTHON_INSTALL_DIR="${UV_PYTHON_INSTALL_DIR:-$root/python}"
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    find_uv
    # uv's own Python has the headers that Triton needs.
    "$uv" python install --no-bin "$python" || echo "Looking for Python $python on this machine instead"
    case $source in
    *.whl) "$uv" pip install --quiet --python "$python" --no-deps --refresh --target "$work/source" "$source" ;;
    *)
        dulwich clone -- "$source" "$work/source" ||
            fail "$source could not be fetched: $(tail -n 1 "$work/git.log")" "check the address and the connection"
        [ -z "$version" ] || (cd "$work/source" && { dulwich checkout "origin/$version" || dulwich checkout "$version"; }) ||
            fail "$source has no version $version" "name one of its tags, branches or commits"
        ;;
    esac
    "$uv" run --quiet --python "$python" --script "$work/source/gossamer/installer/install.py" "$root" "$source"
)

install_gossamer "$@"
"$root/bin/gossamer" doctor
