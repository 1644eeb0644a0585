#!/usr/bin/env bash
# Check the prerequisites that pip cannot install, and print how to install any that are missing.
set -u
python=${PYTHON:-python3}

refuse() { # arguments: the error, the fix on macOS, the fix elsewhere
    if [ "$(uname)" = Darwin ]; then fix=$2; else fix=$3; fi
    printf 'error: %s\nfix:   %s\n' "$1" "$fix" >&2
    exit 1
}

another="brew install python@3.14 && make PYTHON=python3.14 ..."
from_uv="uv python install 3.14 && make PYTHON=python3.14 ...    (uv: https://docs.astral.sh/uv/)"
if ! command -v "$python" >/dev/null; then
    refuse "$python was not found; gossamer needs Python 3.14 or newer" "$another" "$from_uv"
fi
version=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
if ! "$python" -c 'import sys; sys.exit(sys.version_info < (3, 14))'; then
    refuse "$python is Python $version; gossamer needs 3.14 or newer" "$another" "$from_uv"
fi

"$python" -c 'import ensurepip, venv' 2>/dev/null ||
    refuse "$python cannot create virtual environments" "$another" "sudo apt-get install python$version-venv"
