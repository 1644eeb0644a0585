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
