# /// script
# requires-python = "==3.14.*"
# dependencies = ["filelock>=3.13,<5", "psutil>=6,<8"]
# ///
"""Installs the copy of Gossamer that this file is part of. ``fetch.py`` runs it with uv.

Its arguments are the installation's folder and the address of the source. Each version thus installs itself, with its
own Python and table of builds, also when an earlier version has fetched it.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import mkdtemp

import filelock
import psutil

COPY = Path(__file__).parents[2]
"""A checkout, or an unpacked wheel."""
if __name__ == "__main__":
    sys.path[0] = str(COPY)

from gossamer.installer import machine  # noqa: E402
from gossamer.installer.fetch import SITE_PACKAGES, head_of  # noqa: E402
from gossamer.installer.installation import (  # noqa: E402
    COMMAND,
    RESTARTER,
    SOURCE_FILE,
    Installation,
    Source,
    program_in,
)
from gossamer.installer.machine import InstallError  # noqa: E402
from gossamer.installer.on_path import put_on_path  # noqa: E402
from gossamer.p2p.libp2p.unused_packages import EXCLUDED  # noqa: E402
from gossamer.training.devices import torch_builds  # noqa: E402

HUB_COMMAND = "hf"
GPU_BYTES, CPU_BYTES = 8 * machine.GB, 3 * machine.GB
IMPORTS = "import gossamer.cli.main, gossamer.node.daemon.node_daemon, transformers"


def install(installation: Installation, address: str) -> None:
    """Raises InstallError or OSError, and then leaves the current version as it is."""
    source, contents = _identify(address)
    _check_machine(gpus := torch_builds.find_gpus())
    build = torch_builds.choose_build(gpus)
    identity = repr((source, contents, build, sys.version_info[:2]))
    environment = installation.versions / hashlib.sha256(identity.encode()).hexdigest()[:8]
    if not (environment / SOURCE_FILE).exists() or _start_problem(environment):
        try:
            _fill(installation, environment, source, build)
        except BaseException:
            shutil.rmtree(environment, ignore_errors=True)
            raise
    previous = installation.current()
    _make_current(installation, environment)
    if previous != environment:
        _remove_unused(installation, keep=[environment, previous])
        _remove_unused_packages(installation)
    _put_on_path(installation)
    _say(f"Installed {source.address} {source.version}")


def _identify(address: str) -> tuple[Source, str]:
    """Return the source, and a text that changes with its contents."""
    source = Source(os.path.abspath(address) if os.path.exists(address) else address)
    if source.is_wheel:
        record = next(COPY.glob("gossamer-*.dist-info/RECORD")).read_text("utf-8")
        return source, "\n".join(line for line in record.splitlines() if line.startswith("gossamer/"))
    head = head_of(COPY)
    return Source(source.address, head), head


def _check_machine(gpus: Sequence[torch_builds.Gpu]) -> None:
    machine.check_system()
    if sys.platform == "win32" and (problem := machine.runtime_problem()):
        if winget := shutil.which("winget"):
            _say(f"{problem}. Windows will ask for permission to install it.")
            subprocess.call([winget, "install", "--exact", "--source", "winget", machine.RUNTIME_PACKAGE])  # noqa: S603
        if problem := machine.runtime_problem():
            raise InstallError(problem, f"{machine.RUNTIME_FIX}, and try again")
    for gpu in gpus:
        with_driver = replace(
            gpu, driver=torch_builds.DRIVER_MIN[13], capability=gpu.capability or torch_builds.TURING
        )
        if gpu.vendor == "NVIDIA" and not torch_builds.build_for(gpu) and torch_builds.build_for(with_driver):
            state = "too old" if gpu.driver else "missing"
            _say(
                f"warning the {gpu.name} will not be used, because its driver is {state}\n"
                f"fix     install version {with_driver.driver} or later from https://www.nvidia.com/drivers,"
                " restart, and then run: gossamer update"
            )


def _fill(installation: Installation, environment: Path, source: Source, build: str | None) -> None:
    shutil.rmtree(environment, ignore_errors=True)
    address = source.address if source.is_wheel else str(COPY)
    url = Path(address).as_uri() if os.path.exists(address) else address
    package = f"gossamer[huggingface,4bit{',triton' if build else ''}] @ {url}"
    # uv would split a path with spaces in the last two.
    options = (
        "--python",
        environment,
        "--directory",
        environment,
        "--excludes",
        "excluded.txt",
        "-c",
        "tested.txt",
    )
    try:
        _uv("venv", "--quiet", "--no-project", "--python", sys.executable, environment)
        (environment / "excluded.txt").write_text("\n".join(EXCLUDED), "utf-8")
        (environment / "tested.txt").write_text(_tested_versions(), "utf-8")
        torch = _torch_arguments(environment, build)
        has_gpu_libraries = build or (sys.platform == "linux" and len(torch) == 1)
        machine.check_space(installation.root, GPU_BYTES if has_gpu_libraries else CPU_BYTES)
        zig = {"ZIG_GLOBAL_CACHE_DIR": str(installation.root / "zig")}
        _uv("pip", "install", *options, "--refresh-package", "gossamer", *torch, package, **zig)
    except subprocess.CalledProcessError as error:
        machine.check_space(installation.root, 0)
        fix = "if they name a download, check the connection and try again; otherwise send them to whoever invited you"
        raise InstallError("the packages were not installed, as the lines above say", fix) from error
    _say("Checking that it starts")
    if problem := _start_problem(environment):
        fix = "if a security program has blocked a file, allow it; otherwise send this to whoever invited you"
        raise InstallError(f"the packages were installed, but do not start: {problem}", fix)
    source.write(environment)


def _tested_versions() -> str:
    """Return the constraints, apart from that for PyTorch, whose version depends on the card."""
    file = next(COPY.glob("gossamer-*.dist-info/constraints.txt"), COPY / "constraints.txt")
    return re.sub(r"(?m)^torch==.*", "", file.read_text("utf-8"))


def _torch_arguments(environment: Path, build: str | None) -> list[str]:
    _say(f"Installing PyTorch for {f'the GPU ({build})' if build else 'the CPU, or for an Apple GPU'}")
    arguments = torch_builds.uv_arguments(build)
    if build is None and len(arguments) > 1:
        try:
            _uv("pip", "install", "-qq", "--dry-run", "--no-deps", "--python", environment, *arguments)
        except subprocess.CalledProcessError:
            _say("PyTorch's own index does not answer, so its larger build from PyPI is used")
            return arguments[:1]
    return arguments


def _start_problem(environment: Path) -> str:
    try:
        command = [str(program_in(environment, "python")), "-I", "-c", IMPORTS]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True)  # noqa: S603
    except OSError as error:
        return str(error)
    last_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    return (last_line or f"exit code {done.returncode}") if done.returncode else ""


def _make_current(installation: Installation, environment: Path) -> None:
    installation.command().parent.mkdir(exist_ok=True)
    for name in (HUB_COMMAND, RESTARTER, COMMAND):
        _replace_command(installation.command(name), program_in(environment, name), installation)
    if sys.platform == "win32":
        shutil.copy(COPY / "gossamer/installer/start.py", installation.root)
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


def _remove_unused_packages(installation: Installation) -> None:
    """uv links packages from its cache, and can drop them from there only by name, with the versions in use."""
    used = {each.name for each in installation.versions.glob(f"*/{SITE_PACKAGES}/*.dist-info")}
    cache = installation.root / "cache"
    unused = [each.parent for each in cache.glob("archive-*/*/*.dist-info") if each.name not in used]
    for pointer in cache.glob(
        "wheels-*/**/*.rev"
    ):  # For a wheel from the disk, uv trusts that it still holds.
        if any(each.name.encode() in pointer.read_bytes() for each in unused):
            pointer.unlink()
    for folder in (*unused, *cache.glob("sdists-*/path")):
        shutil.rmtree(folder, ignore_errors=True)
    # uv keeps a second link to each downloaded file. `uv cache prune` would wait for the uv that runs this script.
    for file in cache.glob("files-*/**/*"):
        with suppress(OSError):
            if file.is_file() and file.stat().st_nlink == 1:
                file.unlink()


def _put_on_path(installation: Installation) -> None:
    folder = installation.command().parent
    if sys.platform != "win32":
        folder = Path.home() / ".local" / "bin"
        folder.mkdir(parents=True, exist_ok=True)
        _replace_command(folder / COMMAND, installation.command(), installation)
    if advice := put_on_path(folder):
        _say(advice)


def _uv(*arguments: str | Path, **variables: str) -> None:
    command = [os.environ["UV"], *arguments]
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
    except InstallError as error:
        sys.exit(str(error))
    except OSError as error:
        sys.exit(f"error this version was not installed: {error}\nfix   remove that cause, and try again")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
