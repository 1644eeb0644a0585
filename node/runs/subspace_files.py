"""The subspaces that a home has calibrated for one-byte runs.

Calibration is not reproducible bit for bit, so a spec file finds its run again only through these files. Each is named
after the id that the spec had without a subspace, and after its own hash.
"""

import shutil
from pathlib import Path

from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.training.spec.run_spec import RunSpec, run_id

FOLDER = "subspaces"


def _prefix(uncalibrated: RunSpec) -> str:
    return f"{run_id(uncalibrated).hex()[:32]}-"


def calibrated_earlier(home: Home, uncalibrated: RunSpec) -> str:
    """Return the hash of the subspace for this spec, or an empty string if there is none."""
    files = sorted((home.data_folder / FOLDER).glob(_prefix(uncalibrated) + "?" * 64))
    return files[0].name[-64:] if files else ""


async def store_subspace(home: Home, uncalibrated: RunSpec, root: str, data: bytes) -> None:
    await LocalDisk(home.data_folder).write_atomic(f"{FOLDER}/{_prefix(uncalibrated)}{root}", data)


def own_subspace(home: Home, spec: RunSpec) -> Path | None:
    """Return the file with the subspace of ``spec``, if this home calibrated the run."""
    if not (spec.one_byte and spec.lora):
        return None
    return next((home.data_folder / FOLDER).glob(f"*-{spec.one_byte.base}"), None)


def copy_subspace(spec: RunSpec, source: Home, target: Home) -> None:
    if file := own_subspace(source, spec):
        (target.data_folder / FOLDER).mkdir(mode=0o700, parents=True, exist_ok=True)
        shutil.copyfile(file, target.data_folder / FOLDER / file.name)


def forget_subspace(home: Home, spec: RunSpec) -> None:
    """Make the next start of the spec's file calibrate again. Runs that have begun have their own copy."""
    if (file := own_subspace(home, spec)) and spec.one_byte and not spec.start:
        file.unlink()
