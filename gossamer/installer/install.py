# /// script
# dependencies = ["filelock>=3.13,<5", "psutil>=6,<8"]
# ///
"""Installs the copy of Gossamer that this file is part of. The install scripts run it with uv.

Its arguments are the installation's folder and the address of the source. Each version thus installs itself, with its
own table of builds, also when an earlier version has fetched it.
"""

import contextlib
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import mkdtemp

import filelock
import psutil

COPY = Path(__file__).parents[2]
"""A checkout, or an unpacked wheel."""
if __name__ == "__main__":
    sys.path[0] = str(COPY)

from gossamer.installer.installation import (  # noqa: E402
    COMMAND,
    RESTARTER,
    SOURCE_FILE,
    Installation,
    Source,
    program_in,
)
from gossamer.p2p.libp2p.unused_packages import EXCLUDED  # noqa: E402
from gossamer.training.devices import torch_builds  # noqa: E402

HUB_COMMAND = "hf"
IMPORTS = "import gossamer.cli.main, gossamer.node.daemon.node_daemon, transformers"


def install(installation: Installation, address: str) -> None:
    """Raises CalledProcessError or OSError, and then leaves the current version as it is."""
    source, contents = _identify(address)
    build = torch_builds.choose_build(torch_builds.find_gpus())
    identity = repr((source, contents, build, sys.version_info[:2]))
    environment = installation.versions / hashlib.sha256(identity.encode()).hexdigest()[:8]
    if not ((environment / SOURCE_FILE).exists() and _starts(environment)):
        try:
            _fill(environment, source, build)
        except BaseException:
            shutil.rmtree(environment, ignore_errors=True)
            raise
    previous = installation.current()
    _make_current(installation, environment)
    if previous != environment:
        _remove_unused(installation, keep=[environment, previous])
    _put_on_path(installation)
    _say(f"Installed {source.address} {source.version}")


def _identify(address: str) -> tuple[Source, str]:
    """Return the source, and a text that changes with its contents."""
    source = Source(os.path.abspath(address) if os.path.exists(address) else address)
    if source.is_wheel:
        record = next(COPY.glob("gossamer-*.dist-info/RECORD")).read_text("utf-8")
        return source, "\n".join(line for line in record.splitlines() if line.startswith("gossamer/"))
    head = (COPY / ".git/HEAD").read_text("utf-8").strip()
    if head.startswith("ref: "):
        head = (COPY / ".git" / head.removeprefix("ref: ")).read_text("utf-8").strip()
    return Source(source.address, head), head


def _fill(environment: Path, source: Source, build: str | None) -> None:
    shutil.rmtree(environment, ignore_errors=True)
    _uv("venv", "--quiet", "--no-project", "--python", sys.executable, environment)
    excluded = environment / "excluded.txt"
    excluded.write_text("\n".join(EXCLUDED), "utf-8")
    address = source.address if source.is_wheel else str(COPY)
    url = Path(address).as_uri() if os.path.exists(address) else address
    package = f"gossamer[huggingface,4bit{',triton' if build else ''}] @ {url}"
    torch = _torch_arguments(environment, build)
    zig_cache = str(environment.parents[1] / "zig")
    # uv would split a path with spaces here.
    options = "--python", environment, "--directory", environment, "--excludes", excluded.name
    _uv(
        "pip",
        "install",
        *options,
        "--refresh-package",
        "gossamer",
        *torch,
        package,
        ZIG_GLOBAL_CACHE_DIR=zig_cache,
    )
    _say("Checking that it starts")
    _run(program_in(environment, "python"), "-I", "-c", IMPORTS)
    source.write(environment)


def _torch_arguments(environment: Path, build: str | None) -> list[str]:
    _say(f"Installing PyTorch for {f'the GPU ({build})' if build else 'the CPU, or for an Apple GPU'}")
    arguments = torch_builds.uv_arguments(build)
    if build is None and len(arguments) > 1:
        try:
            _uv("pip", "install", "--quiet", "--dry-run", "--no-deps", "--python", environment, *arguments)
        except subprocess.CalledProcessError:
            _say("PyTorch's own index does not answer, so its larger build from PyPI is used")
            return arguments[:1]
    return arguments


def _starts(environment: Path) -> bool:
    try:
        _run(program_in(environment, "python"), "-I", "-c", IMPORTS)
    except OSError, subprocess.CalledProcessError:
        return False
    return True


def _make_current(installation: Installation, environment: Path) -> None:
    installation.command().parent.mkdir(exist_ok=True)
    for name in (HUB_COMMAND, RESTARTER, COMMAND):
        _replace_command(installation.command(name), program_in(environment, name), installation)
    if installation.current() != environment:
        installation.current_file.write_text(environment.name, "utf-8")


def _replace_command(command: Path, program: Path, installation: Installation) -> None:
    new = command.with_suffix(".new")
    new.unlink(missing_ok=True)
    if sys.platform == "win32":  # Links need a privilege. A running program can be moved, but not replaced.
        shutil.copy(program, new)
        if command.exists():
            command.rename(Path(mkdtemp(dir=installation.versions), command.name))
    else:
        new.symlink_to(program)
    new.replace(command)


def _remove_unused(installation: Installation, keep: Sequence[Path | None]) -> None:
    """Another home's node, or a service's restarter, may still run from an earlier version."""
    running = " ".join(" ".join(each.info["cmdline"] or ()) for each in psutil.process_iter(["cmdline"]))
    for environment in installation.versions.iterdir():
        if environment not in keep and str(environment) not in running:
            shutil.rmtree(environment, ignore_errors=True)


def _put_on_path(installation: Installation) -> None:
    folder = installation.command().parent
    if sys.platform != "win32":
        folder = Path.home() / ".local" / "bin"
        folder.mkdir(parents=True, exist_ok=True)
        _replace_command(folder / COMMAND, installation.command(), installation)
    if folder not in map(Path, os.get_exec_path()):
        with contextlib.suppress(subprocess.CalledProcessError):  # It also fails if it has done this before.
            _uv("tool", "update-shell", "--quiet", "--quiet", UV_TOOL_BIN_DIR=str(folder))
        _say(f"To use the command `gossamer`, open a new terminal. It is in {folder}")


def _uv(*arguments: str | Path, **variables: str) -> None:
    _run(os.environ["UV"], *arguments, **variables)


def _run(*command: str | Path, **variables: str) -> None:
    subprocess.run(command, env=os.environ | variables, stdin=subprocess.DEVNULL, check=True)  # noqa: S603


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)  # noqa: T201


def main() -> None:
    installation = Installation(Path(sys.argv[1]).absolute())
    try:
        installation.versions.mkdir(parents=True, exist_ok=True)
        with filelock.FileLock(installation.root / "lock", timeout=0):
            install(installation, sys.argv[2])
    except filelock.Timeout:
        sys.exit("error Gossamer is already being installed in another window\nfix   wait for that")
    except (OSError, subprocess.CalledProcessError) as error:
        why = error if isinstance(error, OSError) else "see the messages above"
        sys.exit(
            f"error this version was not installed: {why}\n"
            f"fix   check the connection and the free space in {installation.root}, and try again"
        )
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
