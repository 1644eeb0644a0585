"""Connects the processes of a machine's devices, with a backend that has passed a test in disposable processes.

With some mainboards and drivers, NCCL's first all-reduce never ends. It cannot be cancelled, and it blocks the GPU for
its process. The trainer's own processes therefore use a backend only after others have survived it.

``python -m gossamer.training.devices.process_group BACKEND FILE DEVICE RANK RANKS SECONDS`` is one rank of that test.
"""

import contextlib
import faulthandler
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Literal, cast

import psutil
import torch
import torch.distributed as dist

from gossamer.common.processes import module_command, module_environment

type Backend = Literal["nccl", "nccl without P2P", "gloo"]

COMMAND = module_command("gossamer.training.devices.process_group")
COLLECTIVE_TIMEOUT = timedelta(hours=1)
"""A rank waits for the slowest one's part of a step, which can take minutes with a streamed model."""
START_S = 300.0
"""The first import of torch can take minutes on a network file system."""
TEST_S = 60.0
KILL_S, POLL_S = 10.0, 0.05
TESTED_VALUES = 1 << 20
"""Enough for NCCL to use the protocol that it uses for gradients."""


def gpu_backends() -> list[Backend]:
    """Return the backends to try, fastest first. Windows has no NCCL. gloo copies through system memory."""
    return (
        ["nccl", "nccl without P2P", "gloo"] if dist.is_available() and dist.is_nccl_available() else ["gloo"]
    )


def join_group(backend: Backend, rendezvous: Path, device: torch.device, rank: int, ranks: int) -> None:
    """Create the default process group, and test it. The ranks meet in a file, and listen only on loopback."""
    interfaces = psutil.net_if_addrs().items()
    loopback = next(name for name, found in interfaces if any(each.address == "127.0.0.1" for each in found))
    os.environ.update(GLOO_SOCKET_IFNAME=loopback, NCCL_SOCKET_IFNAME=f"={loopback}")
    if backend == "nccl without P2P":
        os.environ["NCCL_P2P_DISABLE"] = "1"
    store = dist.FileStore(str(rendezvous), ranks)
    name = "gloo" if backend == "gloo" else "nccl"
    dist.init_process_group(name, store=store, rank=rank, world_size=ranks, timeout=COLLECTIVE_TIMEOUT)
    values = torch.full((TESTED_VALUES,), rank + 1.0, device=device)
    dist.broadcast(values, 0)
    dist.all_reduce(values)
    if not bool((values == ranks).all()):
        raise RuntimeError("a test of all-reduce gave a wrong sum")


def probe(backend: Backend, devices: Sequence[str]) -> str | None:
    """Run ``join_group`` in a new process for each of ``devices``. Return why it failed, or None. Raises OSError."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, contextlib.ExitStack() as started:
        ranks = {}
        for rank, device in enumerate(devices):
            arguments = map(str, (backend, Path(folder, "rendezvous"), device, rank, len(devices), TEST_S))
            with (output := Path(folder, f"{rank}.log")).open("wb") as file:
                process = subprocess.Popen(  # noqa: S603
                    [*COMMAND, *arguments],
                    stdin=subprocess.DEVNULL,
                    stdout=file,
                    stderr=file,
                    env=module_environment(),
                )
            started.callback(_end, process)
            ranks[process] = output
        return _first_failure(ranks)


def _first_failure(ranks: dict[subprocess.Popen[bytes], Path]) -> str | None:
    deadline_s = time.perf_counter() + START_S + TEST_S
    while any(process.poll() != 0 for process in ranks):
        for process, output in ranks.items():
            if process.poll():
                text = output.read_text(encoding="utf-8", errors="replace").strip()
                if "Timeout (" in text:  # From faulthandler.
                    return f"it hung for {TEST_S:.0f} s"
                # CUDA's errors end with several lines of general advice.
                lines = re.findall(r"^[\w.]+Error: .*", text, re.MULTILINE) or text.splitlines()
                return lines[-1][:200] if lines else f"it ended with code {process.returncode}"
        if time.perf_counter() > deadline_s:
            return f"it did not start within {START_S:.0f} s"
        time.sleep(POLL_S)
    return None


def _end(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    with contextlib.suppress(subprocess.TimeoutExpired):  # It may be stuck in the driver.
        process.wait(KILL_S)


def main() -> None:
    backend, rendezvous, name, rank, ranks, test_s = sys.argv[1:]
    # This timer ends the process even if its main thread never returns, and its parent has died.
    faulthandler.dump_traceback_later(START_S, exit=True)
    try:
        if (device := torch.device(name)).type == "cuda":
            torch.cuda.set_device(device)
        store = dist.FileStore(f"{rendezvous}.stages", int(ranks))
        _meet(store, "started", int(rank), int(ranks))
        faulthandler.dump_traceback_later(float(test_s), exit=True)
        join_group(cast(Backend, backend), Path(rendezvous), device, int(rank), int(ranks))
        _meet(store, "passed", int(rank), int(ranks))
    except Exception as error:
        sys.stderr.write(f"\n{' '.join(str(error).split())}\n")
        sys.stderr.flush()
        os._exit(1)
    os._exit(0)  # Destroying the group can hang too.


def _meet(store: dist.Store, stage: str, rank: int, ranks: int) -> None:
    store.set(f"{stage} {rank}", "")
    store.wait([f"{stage} {each}" for each in range(ranks)], timedelta(seconds=START_S))


if __name__ == "__main__":
    main()
