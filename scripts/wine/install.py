"""Install Wine, a Windows Python and Gossamer's pinned dependencies for Windows into one folder.

    python scripts/wine/install.py FOLDER
    FOLDER/bin/python -c "import sys; print(sys.platform)"

This works on Debian 12 and later, on x86-64. It needs apt, micromamba and pip, but not root, and it installs no system
package. The folder takes 3 GB and cannot be moved. Running this again updates only the Python packages.
"""

import getpass
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parents[1]
PYTHON_VERSION = (CHECKOUT / ".python-version").read_text().strip()

# Debian 13 has Wine 10. Its programs run on its own C library, which is unpacked with them.
APT_SOURCE = (
    "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian trixie main"
)
DEBIAN_PACKAGES = ("wine", "wine64", "libwine", "libz-mingw-w64", "libc6", "libunwind8")
UNUSED = ("import-linter", "lightning", "mypy>", "ruff", "scikit-learn", "trl")
"""Development requirements that the tests under Wine do not use."""

WINE_ENVIRONMENT = {
    "LC_ALL": "C.UTF-8",
    # Do not offer to install .NET or a browser engine, and use the C runtime that comes with Python.
    "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe,winedbg.exe=;"
    "ucrtbase,msvcp140,vcruntime140,vcruntime140_1=n,b",
    # Intel's OpenMP, which torch uses, would call GetNumaNodeProcessorMaskEx. Wine does not have it.
    "KMP_AFFINITY": "disabled",
}


def run(*command: str | Path, cwd: Path | None = None, **environment: str) -> str:
    """Run a program and return its output. Exit with its messages if it fails."""
    with tempfile.TemporaryFile("w+") as output:  # Wine's services would keep a pipe open.
        done = subprocess.run(  # noqa: S603
            command,
            cwd=cwd,
            env=os.environ | environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
        output.seek(0)
        if done.returncode:
            sys.exit(f"{shlex.join(map(str, command))} failed:\n{output.read()}")
        return output.read()


def unpack_wine(root: Path, scratch: Path, tools: Path) -> None:
    (scratch / "lists" / "partial").mkdir(parents=True)
    (scratch / "sources.list").write_text(APT_SOURCE + "\n")
    settings = {
        "APT::Sandbox::User": getpass.getuser(),
        "Dir::Cache": scratch,
        "Dir::Etc::SourceList": scratch / "sources.list",
        "Dir::Etc::SourceParts": "-",
        "Dir::State::Lists": scratch / "lists",
        "Dir::State::Status": os.devnull,
    }
    apt = ["apt-get", "--quiet", *(f"--option={name}={value}" for name, value in settings.items())]
    run(*apt, "update")
    run(*apt, "download", *DEBIAN_PACKAGES, cwd=scratch)
    for package in scratch.glob("*.deb"):
        run("dpkg-deb", "--extract", package, root)

    libraries, programs = root / "usr/lib/x86_64-linux-gnu", root / "usr/lib/wine"
    loader = libraries / "ld-linux-x86-64.so.2"
    for program in (programs / "wine64", programs / "wineserver64"):
        run(
            tools / "patchelf",
            "--set-interpreter",
            loader,
            "--force-rpath",
            "--set-rpath",
            libraries,
            program,
        )
    # Debian's wineserver is a script with absolute paths, and its data is one level above where Wine looks.
    (programs / "wineserver").unlink()
    (programs / "wineserver").symlink_to("wineserver64")
    (root / "usr/share/wine/wine").symlink_to(".")
    # The package's installation script does this: Wine loads only marked DLLs from its own folder.
    zlib = bytearray((root / "usr/x86_64-w64-mingw32/lib/zlib1.dll").read_bytes())
    mark = b"Wine builtin DLL\0"
    zlib[64 : 64 + len(mark)] = mark
    (libraries / "wine/x86_64-windows/zlib1.dll").write_bytes(zlib)


def write_launchers(folder: Path) -> None:
    """Write bin/wine, bin/wineserver and bin/python."""
    programs = folder / "wine/usr/lib/wine"
    environment = {"WINEPREFIX": str(folder / "prefix"), **WINE_ENVIRONMENT}
    exports = " ".join(f"{name}={shlex.quote(value)}" for name, value in environment.items())
    commands = {
        "wine": [programs / "wine64"],
        "wineserver": [programs / "wineserver"],
        "python": [programs / "wine64", folder / "venv/Scripts/python.exe"],
    }
    (folder / "bin").mkdir(exist_ok=True)
    for name, command in commands.items():
        launcher = folder / "bin" / name
        launcher.write_text(
            f'#!/bin/sh\nexport WINEDEBUG="${{WINEDEBUG--all}}" {exports}\n'
            f'exec {shlex.join(map(str, command))} "$@"\n'
        )
        launcher.chmod(0o755)


def create_prefix(folder: Path) -> None:
    wine = folder / "bin/wine"
    run(wine, "wineboot", "--init")
    # dnspython lists this key, which every real Windows has.
    run(wine, "reg", "add", r"HKLM\SYSTEM\CurrentControlSet\Services\Tcpip\Parameters\Interfaces", "/f")
    # As on a user's machine, the python.exe of a virtual environment is a launcher that starts a second process.
    run(
        wine,
        folder / "python/python.exe",
        "-m",
        "venv",
        "--system-site-packages",
        "--without-pip",
        "venv",
        cwd=folder,
    )


def install_packages(site: Path, scratch: Path, tools: Path) -> None:
    """Install with uv, because pip evaluates environment markers for this machine and not for the target."""
    listed = run(sys.executable, CHECKOUT / "scripts/requirements.py", "dev").splitlines()
    requirements = scratch / "requirements.txt"
    requirements.write_text("\n".join(each for each in listed if not each.startswith(UNUSED)))
    command = (
        *(tools / "uv", "pip", "install", "--no-config", "--no-cache", "--python", sys.executable),
        *("--python-platform", "x86_64-pc-windows-msvc", "--python-version", PYTHON_VERSION),
        *("--target", site, "--constraints", CHECKOUT / "constraints.txt"),
    )
    run(*command, "--requirements", requirements)
    run(*command, "--no-deps", "libp2p")
    shutil.copy(HERE / "trio_on_wine.py", site)
    (site / "trio_on_wine.pth").write_text("import trio_on_wine\n")


def install(folder: Path, scratch: Path) -> None:
    tools = scratch / "tools"
    run(sys.executable, "-m", "pip", "install", "--no-deps", "--target", tools, "uv", "patchelf")
    if not (ready := folder / "wine-ready").exists():
        for unfinished in ("wine", "python", "prefix", "venv"):
            shutil.rmtree(folder / unfinished, ignore_errors=True)
        print("Installing Wine and a Windows Python", flush=True)  # noqa: T201
        unpack_wine(folder / "wine", scratch, tools / "bin")
        run(
            *("micromamba", "create", "--yes", "--prefix", folder / "python", "--platform", "win-64"),
            *("--channel", "conda-forge", f"python={PYTHON_VERSION}"),
            MAMBA_ROOT_PREFIX=str(scratch / "conda"),
        )
        write_launchers(folder)
        create_prefix(folder)
        ready.touch()
    # Without a display, only this driver lets a node create the hidden window that learns of a sign-out.
    run(
        folder / "bin/wine", "reg", "add", r"HKCU\Software\Wine\Drivers", "/v", "Graphics", "/d", "null", "/f"
    )
    print("Installing the Python packages for Windows", flush=True)  # noqa: T201
    install_packages(folder / "python/Lib/site-packages", scratch, tools / "bin")


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    if missing := [name for name in ("apt-get", "dpkg-deb", "micromamba") if not shutil.which(name)]:
        sys.exit(f"Installing Wine needs {' and '.join(missing)}. See CONTRIBUTING.md.")
    folder = Path(sys.argv[1]).resolve()
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder) as scratch:
        install(folder, Path(scratch))


if __name__ == "__main__":
    main()
