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
    case $(uname -sm) in
    "Linux x86_64")
        wheel=15/9f/dc610a9aea502173be20fa8a5e1f0464f04db589eff638a5f0736ee29c8d/uv-0.14.1-py3-none-manylinux2014_x86_64.manylinux_2_17_x86_64
        hash=95742d9e737d89a0e196341fa93908a31714da6a1f1473dfac493e2ff2860c32 ;;
    "Linux aarch64")
        wheel=4d/90/acd30959150be1a57cc35eb5d97e47abcdbd26877adbf2e6c5b2a7e4e521/uv-0.14.1-py3-none-manylinux2014_aarch64.manylinux_2_17_aarch64.musllinux_1_1_aarch64
        hash=d96f7c0386aa907fbbfe95ab1a5ae3842e822c34b3ce0a5b7f0de0ef5ff178b3 ;;
    "Darwin arm64")
        wheel=50/72/f66fb4a716e362b96c8b25d49a7eb8277a8d58ade4ec0d5bd647daafefcd/uv-0.14.1-py3-none-macosx_11_0_arm64
        hash=af572daf13d1b8c83e5cb89e44ce5fd59e38df33a7a65945f9714e7b762f2912 ;;
    *) fail "PyTorch has no build for $(uname -sm)" "use a 64-bit PC, or a Mac with Apple silicon and a terminal without Rosetta" ;;
    esac
    url=https://files.pythonhosted.org/packages/$wheel.whl
    if command -v curl >/dev/null; then curl -LsSfo "$work/uv.zip" "$url"; else wget -nv -O "$work/uv.zip" "$url"; fi ||
        fail "uv could not be downloaded" "check the connection and install curl, or install uv 0.14 or later yourself"
    { sha256sum || shasum -a 256; } <"$work/uv.zip" 2>/dev/null | grep -q "^$hash" ||
        fail "the download of uv is damaged or was changed" "try again, or on another network"
    mkdir -p "$root/uv"
    # Linux may lack unzip. gzip unpacks the one entry that begins at this byte, and warns of the others.
    case $wheel in
    *macosx*) unzip -p "$work/uv.zip" '*/scripts/uv' ;;
    *) tail -c +2282 "$work/uv.zip" | gzip -dc 2>/dev/null || true ;;
    esac >"$uv"
    chmod +x "$uv"
    "$uv" --version >/dev/null || fail "uv does not start" "check the free space in $root, and that the system has glibc 2.28"
}

install_gossamer() (
    source=${1:?usage: sh install.sh SOURCE [VERSION]} version=${2:-} any=${3:-}
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    find_uv
    write_fetch >"$work/fetch.py"
    unset UV_MANAGED_PYTHON UV_NO_MANAGED_PYTHON UV_PYTHON_PREFERENCE UV_PYTHON_DOWNLOADS UV_WORKING_DIR
    export UV_PYTHON_INSTALL_DIR="$root/python"
    set -- "$uv" run --no-config --no-project --isolated --cache-dir "$root/cache" --python 3.14 python -I
    "$@" -c pass || fail "Python could not be downloaded or started" "see the message above, and check the connection"
    "$@" "$work/fetch.py" "--version=$version" $any -- "$root" "$source"
)

write_fetch() {
    cat <<'FETCH'
# Begin of fetch.py, which `python -m scripts.reference` copies here.
"""Fetches a version of Gossamer, and lets it install itself: fetch.py ROOT SOURCE --version=VERSION [--any]

It runs before anything is installed, so the install scripts carry a copy, and it imports only the standard library.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NoReturn

NETWORK = re.compile(
    "index|find.links|tls|cert|proxy|http|insecure|keyring|credentials|mirror", re.IGNORECASE
)
"""Of the user's settings for uv, only these apply."""
INSTALLER = "gossamer/installer/install.py"
SITE_PACKAGES = "Lib/site-packages" if sys.platform == "win32" else "lib/*/site-packages"
PYTHON = "{}.{}".format(*sys.version_info)
DULWICH = "import importlib.metadata as m, sys; sys.exit(m.entry_points(group='console_scripts')['dulwich'].load()())"


def fail(what: str, fix: str) -> NoReturn:
    sys.exit(f"error {what}\nfix   {fix}")


def own_environment(root: Path, config_file: Path) -> dict[str, str]:
    """Return the variables for uv, and write its settings."""
    system = os.environ.get("PROGRAMDATA", "/etc")
    user = os.environ.get("APPDATA") or os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    settings: dict[str, Any] = {}
    for file in map(Path, (f"{system}/uv/uv.toml", os.environ.get("UV_CONFIG_FILE") or f"{user}/uv/uv.toml")):
        try:
            settings |= tomllib.loads(file.read_text("utf-8-sig")) if file.is_file() else {}
        except (OSError, ValueError) as error:
            fail(f"your settings for uv in {file} cannot be read: {error}", "correct or rename that file")
    config_file.write_text("\n".join(_network_settings(settings)), "utf-8")
    foreign = re.compile("UV_|PYTHON|VIRTUAL_ENV|CONDA_")
    kept = {
        name: text for name, text in os.environ.items() if NETWORK.search(name) or not foreign.match(name)
    }
    own = {
        "UV_CONFIG_FILE": config_file,
        "UV_CACHE_DIR": root / "cache",
        "UV_PYTHON_INSTALL_DIR": root / "python",
    }
    return kept | {name: str(path) for name, path in own.items()}


def _network_settings(table: dict[str, Any], prefix: str = "") -> list[str]:
    lines = [f"{prefix}{key} = {_toml(value)}" for key, value in table.items() if NETWORK.search(key)]
    return lines + (_network_settings(table["pip"], "pip.") if "pip" in table else [])


def _toml(value: object) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{json.dumps(key)} = {_toml(each)}" for key, each in value.items()) + "}"
    return (
        f"[{', '.join(map(_toml, value))}]"
        if isinstance(value, list)
        else json.dumps(value, ensure_ascii=False)
    )


class Fetcher:
    def __init__(self, root: Path, work: Path) -> None:
        self.root, self.work, self.copy = root, work, work / "source"
        self.environment = own_environment(root, work / "settings.toml")

    def uv(self, *arguments: str | Path, folder: Path | None = None) -> tuple[bool, str]:
        """Return whether it has succeeded, and its output."""
        done = self._run(arguments, folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        return not done.returncode, done.stdout.decode(errors="replace").strip()

    def _run(
        self, arguments: Any, folder: Path | None = None, **options: Any
    ) -> subprocess.CompletedProcess[bytes]:
        command, options["stdin"] = [os.environ["UV"], *arguments], subprocess.DEVNULL
        return subprocess.run(command, cwd=folder or self.work, env=self.environment, **options)  # noqa: S603

    def git(self, *arguments: str | Path, folder: Path | None = None) -> tuple[bool, str]:
        """dulwich does the work of git, which may be missing."""
        options = "--quiet", "--isolated", "--no-project", "--python", PYTHON, "--with", "dulwich>=1,<2"
        return self.uv("run", *options, "python", "-I", "-c", DULWICH, *arguments, folder=folder)

    def fetch(self, source: str, version: str) -> None:
        if source.endswith(".whl"):
            options = "--quiet", "--python", PYTHON, "--no-deps", "--refresh", "--target", self.copy
            _, said = self.uv("pip", "install", *options, source)
        else:
            _, said = self.git("clone", "--", source, self.copy)
        if not (self.copy / INSTALLER).exists():  # dulwich also exits with 0 if the server is unreachable.
            why = " ".join(said.split())[-400:] or "it has no installer"
            fail(
                f"{source} could not be fetched: {why}", "check the address and the connection, and try again"
            )
        names = (f"origin/{version}", version)
        if version and not any(self.git("checkout", name, folder=self.copy)[0] for name in names):
            fail(f"{source} has no version {version}", "name one of its tags, branches or commits")

    def is_older_than(self, installed: Path) -> bool:
        """Within one release, a commit is older if the installed one descends from it."""
        new, old = (
            _release(self.copy, "**/node/version.py"),
            _release(installed, f"{SITE_PACKAGES}/gossamer/node/version.py"),
        )
        commit = json.loads((installed / "source.json").read_text("utf-8"))["version"]
        if new != old or not (commit and (self.copy / ".git").exists()):
            return new < old
        earlier = re.findall("(?m)^[0-9a-f]{40,}", self.git("rev-list", commit, folder=self.copy)[1])
        return head_of(self.copy) in set(earlier) - {commit}

    def install(self, source: str) -> int:
        """The fetched version says which Python it needs. uv's own has the headers that Triton needs."""
        wanted = re.search(r'requires-python = "==([0-9.]+)\.\*"', (self.copy / INSTALLER).read_text("utf-8"))
        python = wanted[1] if wanted else PYTHON
        self.uv("python", "install", "--no-bin", "--no-registry", python)  # Otherwise the machine's is used.
        arguments = "run", "--quiet", "--python", python, "--script", self.copy / INSTALLER, self.root, source
        return self._run(arguments).returncode


def head_of(checkout: Path) -> str:
    head = (checkout / ".git/HEAD").read_text("utf-8").strip()
    return (checkout / ".git" / head[5:]).read_text("utf-8").strip() if head.startswith("ref: ") else head


def _release(folder: Path, pattern: str) -> list[int]:
    texts = (file.read_text("utf-8") for file in folder.glob(pattern))
    return [
        int(each) for each in re.findall("[0-9]+", "".join(re.findall('VERSION = "(.*)"', next(texts, ""))))
    ]


def working_version(root: Path) -> Path | None:
    """Return the environment that is installed, if it starts."""
    try:
        environment = root / "versions" / (root / "current").read_text("utf-8")
        python = environment / ("Scripts/python.exe" if sys.platform == "win32" else "bin/python")
        subprocess.run([python, "-I", "-c", "import gossamer.cli.main"], capture_output=True, check=True)  # noqa: S603
    except OSError, subprocess.CalledProcessError:
        return None
    return environment


def main(words: list[str]) -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("root", type=Path)
    parser.add_argument("source", type=lambda text: os.path.abspath(text) if os.path.exists(text) else text)
    parser.add_argument("--version", default="")
    parser.add_argument("--any", action="store_true", help="also install an earlier version")
    asked = parser.parse_args(words)
    sys.stderr.write(f"Installing Gossamer from {asked.source} into {asked.root}\n")
    with TemporaryDirectory(prefix="gossamer-", ignore_cleanup_errors=True) as work:
        fetcher = Fetcher(asked.root.absolute(), Path(work))
        fetcher.fetch(asked.source, "" if asked.source.endswith(".whl") else asked.version)
        if not asked.any and (installed := working_version(asked.root)) and fetcher.is_older_than(installed):
            sys.stderr.write(
                "A newer version is installed, and stays. To go back: gossamer update --to VERSION\n"
            )
            return 0
        return fetcher.install(asked.source)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
# End of fetch.py.
FETCH
}

# The call:
install_gossamer "$@"
"$root/bin/gossamer" doctor
