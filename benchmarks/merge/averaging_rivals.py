"""Measures how long torchft takes to average the same number of values on the same machine.

It gets its own virtual environment on first use. It does not encrypt its traffic, and needs a central lighthouse.
"""

import json
import subprocess
import sys
import venv
from collections.abc import Sequence
from pathlib import Path

import torch

from gossamer.cli.testnet.node_process import free_ports

PACKAGES = (
    "torchft-nightly",
    "numpy",
    "opentelemetry-sdk==1.39",
    "opentelemetry-exporter-otlp-proto-http==1.39",
)
PROGRAMS = Path(__file__).parent / "rivals"
RUN_S_MAX = 300.0


def torchft_s(environments: Path, *, nodes: int, values: int, rounds: int) -> tuple[float, ...]:
    """Return the slowest node's time for each round. The first round opens connections and is excluded."""
    python = _environment(environments / "torchft", PACKAGES)
    outputs = _torchft(python, nodes, values, rounds + 1)
    return tuple(max(times) for times in zip(*map(json.loads, outputs), strict=True))[1:]


def _torchft(python: Path, nodes: int, values: int, rounds: int) -> Sequence[str]:
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    # Require all replicas in the quorum, or the first ones would start without the rest.
    command = [str(python.parent / "torchft_lighthouse"), "--bind", address, "--min_replicas", str(nodes)]
    lighthouse = subprocess.Popen([*command, "--quorum_tick_ms", "50"], stdout=-3, stderr=-3)
    replicas = [
        subprocess.Popen(
            [
                python,
                PROGRAMS / "torchft_replica.py",
                f"http://{address}",
                *map(str, (number, values, rounds)),
            ],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        for number in range(nodes)
    ]
    try:
        return [replica.communicate(timeout=RUN_S_MAX)[0] for replica in replicas]
    finally:
        for process in (*replicas, lighthouse):
            process.kill()


def _environment(folder: Path, packages: Sequence[str]) -> Path:
    """Create the virtual environment if needed, and return its Python executable."""
    python = folder / "bin" / "python"
    if not (folder / "complete").exists():
        print(f"installing {packages[0]} into {folder}", file=sys.stderr, flush=True)
        venv.create(folder, with_pip=True)
        install = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        # Install torch first, pinned to the version in use here.
        for wanted in ([f"torch=={torch.__version__.partition('+')[0]}"], packages):
            subprocess.run([*install, *wanted], check=True)
        (folder / "complete").touch()
    return python
