"""Finds this machine's GPUs without torch, and chooses the build of torch that can run on them.

``make install`` and the install scripts use this file before anything is installed, so it imports only the standard
library. As a program, it prints the arguments for ``pip install``.
"""

import contextlib
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

TORCH = "2.16.0"
"""The tested version, as in constraints.txt."""
OLDER_TORCH = "2.14.1"
"""The last version for CUDA 12. It also has the build for ROCm below, and Triton for Windows needs it."""
CUDA_13, CUDA_12, ROCM = "cu132", "cu126", "rocm7.2"
"""PyPI has the first for Linux. The others, and all builds for Windows, are only in PyTorch's own index."""
DRIVER_MIN = {11: 450, 12: 525, 13: 580}
"""The oldest NVIDIA driver for each major version of CUDA."""
MAXWELL, TURING, BLACKWELL = (5, 0), (7, 5), (10, 0)
"""Compute capabilities: the CUDA 12 build covers Maxwell to Hopper, the CUDA 13 build Turing and later."""
ROCM_ARCHITECTURES = frozenset(
    f"gfx{name}" for name in (900, 906, 908, "90a", 942, 950, 1030, 1100, 1101, 1102, 1150, 1151, 1200, 1201)
)

SYSFS = Path("/sys")
WSL_NVIDIA_SMI = "/usr/lib/wsl/lib/nvidia-smi"
"""Services under WSL2 do not have this folder on their PATH."""
NVIDIA_SMI_S_MAX = 10.0
WINDOWS_ADAPTERS = r"SYSTEM\CurrentControlSet\Control\Class\{4d36e968-e325-11ce-bfc1-08002be10318}"
WINDOWS_ADAPTERS_MAX = 32

Vendor = Literal["NVIDIA", "AMD", "Intel"]
_PCI_VENDORS: dict[str, Vendor] = {"0x10de": "NVIDIA", "0x1002": "AMD", "0x8086": "Intel"}
_PCI_DISPLAY_CLASS = "0x03"
_NVIDIA_SMI_ROW = re.compile(r"(?P<name>.+?), (?P<driver>\d+)\.[\d.]+(?:, (?:(\d+)\.(\d+)|.*))?")


@dataclass(frozen=True, slots=True)
class Gpu:
    vendor: Vendor
    name: str
    driver: int | None = None
    """NVIDIA: the driver's major version; None if no driver answers."""
    capability: tuple[int, int] | None = None
    """NVIDIA: the compute capability; old drivers do not report it."""
    architecture: str = ""
    """AMD: such as ``gfx1100``; empty if the compute driver is not loaded."""


def find_gpus() -> list[Gpu]:
    """Return the GPUs that drivers report, followed by GPUs of other vendors found on the PCI bus."""
    gpus = _nvidia_gpus() + _amd_gpus()
    missing = _pci_vendors() - {gpu.vendor for gpu in gpus}
    return gpus + [Gpu(vendor, f"{vendor} GPU") for vendor in _PCI_VENDORS.values() if vendor in missing]


def parse_nvidia_smi(output: str) -> list[Gpu]:
    """Parse CSV rows of name, driver version and, optionally, compute capability. Other lines are ignored."""
    rows = (_NVIDIA_SMI_ROW.fullmatch(line.strip()) for line in output.splitlines())
    return [
        Gpu("NVIDIA", row["name"], int(row["driver"]), (int(row[3]), int(row[4])) if row[3] else None)
        for row in rows
        if row
    ]


def build_for(gpu: Gpu) -> str | None:
    """Return the newest build that ``gpu`` can run with its current driver, or None."""
    if gpu.vendor == "AMD":
        return ROCM if gpu.architecture in ROCM_ARCHITECTURES else None
    if gpu.driver is None or gpu.capability is None:
        return None
    if gpu.driver >= DRIVER_MIN[13] and gpu.capability >= TURING:
        return CUDA_13
    if gpu.driver >= DRIVER_MIN[12] and MAXWELL <= gpu.capability < BLACKWELL:
        return CUDA_12
    return None


def choose_build(gpus: Sequence[Gpu]) -> str | None:
    """Return a build that runs on all usable NVIDIA cards, or else on the newest. With only AMD cards, return ROCm."""
    builds = {build_for(gpu) for gpu in gpus}
    has_blackwell = any(gpu.capability and gpu.capability >= BLACKWELL for gpu in gpus)
    preferred = (CUDA_13, CUDA_12, ROCM) if has_blackwell else (CUDA_12, CUDA_13, ROCM)
    return next((build for build in preferred if build in builds), None)


def pip_arguments(build: str) -> str:
    """Return the arguments for ``pip install``. The version includes the build, so pip replaces any other build."""
    version = TORCH if _is_on_pypi(build) else OLDER_TORCH
    return f"torch=={version}+{build} --index-url https://download.pytorch.org/whl/{build}"


def uv_arguments(build: str | None) -> list[str]:
    """Return the requirement for ``uv pip install``, followed by any options. None stands for no usable GPU."""
    if build is None:  # Only on Linux does the build on PyPI need CUDA's libraries.
        return [f"torch=={TORCH}", *(["--torch-backend", "cpu"] if sys.platform == "linux" else [])]
    return [f"torch=={TORCH}"] if _is_on_pypi(build) else [f"torch=={OLDER_TORCH}", "--torch-backend", build]


def _is_on_pypi(build: str) -> bool:
    return build == CUDA_13 and sys.platform != "win32"


def query_nvidia_smi(fields: str) -> str | None:
    """Return a CSV row of ``fields`` for each GPU, or None if the program is missing or hangs."""
    program = shutil.which("nvidia-smi") or shutil.which(WSL_NVIDIA_SMI)
    if program is None:
        return None
    command = [program, f"--query-gpu={fields}", "--format=csv,noheader"]
    try:
        result = subprocess.run(command, capture_output=True, timeout=NVIDIA_SMI_S_MAX, check=False)  # noqa: S603
    except OSError, subprocess.TimeoutExpired:
        return None
    return result.stdout.decode(errors="replace")


def _nvidia_gpus() -> list[Gpu]:
    # Old drivers refuse the whole query if it names compute_cap.
    for fields in ("name,driver_version,compute_cap", "name,driver_version"):
        if (output := query_nvidia_smi(fields)) is None:
            break
        if gpus := parse_nvidia_smi(output):
            return gpus
    return []


def _amd_gpus() -> list[Gpu]:
    gpus = []
    for file in sorted(SYSFS.glob("class/kfd/kfd/topology/nodes/*/properties")):
        # Two decimal digits each for minor version and stepping: 90010 is gfx90a. CPUs have 0.
        if match := re.search(
            r"^gfx_target_version (\d+)(\d\d)(\d\d)$", read_system_file(file), re.MULTILINE
        ):
            architecture = f"gfx{match[1]}{int(match[2]):x}{int(match[3]):x}"
            gpus.append(Gpu("AMD", f"AMD GPU {architecture}", architecture=architecture))
    return gpus


def _pci_vendors() -> set[Vendor]:
    if sys.platform == "win32":
        adapters = " ".join(_windows_adapters()).lower()
        return {vendor for pci_id, vendor in _PCI_VENDORS.items() if f"ven_{pci_id[2:]}" in adapters}
    devices = SYSFS.glob("bus/pci/devices/*")
    displays = (path for path in devices if read_system_file(path / "class").startswith(_PCI_DISPLAY_CLASS))
    ids = {read_system_file(path / "vendor") for path in displays}
    return {vendor for pci_id, vendor in _PCI_VENDORS.items() if pci_id in ids}


if sys.platform == "win32":
    import winreg

    def _windows_adapters() -> Iterator[str]:
        """Yield the hardware id of each display adapter that has a driver."""
        for number in range(WINDOWS_ADAPTERS_MAX):
            name = f"{WINDOWS_ADAPTERS}\\{number:04}"
            with contextlib.suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, name) as key:
                yield str(winreg.QueryValueEx(key, "MatchingDeviceId")[0])


def read_system_file(file: Path) -> str:
    """Return the stripped text of ``file``, or "" if it cannot be read, as on systems other than Linux."""
    try:
        return file.read_text("ascii", errors="replace").strip()
    except OSError:
        return ""


def main() -> None:
    gpus = find_gpus()
    build = choose_build(gpus)
    if gpus:
        names = ", ".join(dict.fromkeys(gpu.name for gpu in gpus))
        choice = f"its {build} build" if build else "its default build; to see why, run: gossamer doctor"
        sys.stderr.write(f"found {names}; installing torch in {choice}\n")
    # The default build comes from wherever pip is configured to look, such as a mirror of PyPI.
    is_default = build is None or _is_on_pypi(build)
    sys.stdout.write(f"torch=={TORCH}\n" if is_default else f"{pip_arguments(str(build))}\n")


if __name__ == "__main__":
    main()
