"""Plans a run in a process of its own, because planning tries the device, whose memory a node would never release.

The process reads the request and the settings from a line of standard input. It answers with one JSON event per line.
"""

import contextlib
import gc
import os
import subprocess
import sys
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec
import structlog

from gossamer.common.errors import GossamerError
from gossamer.common.system.processes import describe_exit_code, die_with_parent
from gossamer.node.heap import trim_heap
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.length import Doing
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.plan import RunPlan
from gossamer.node.planning.request import RunRequest
from gossamer.node.trainer import protocol
from gossamer.node.trainer.process import explained, forward_logs
from gossamer.training.devices.allocator import release_unused_models
from gossamer.training.devices.selection import resolve_device

log = structlog.get_logger()


class _Planned(protocol.Message, frozen=True):
    plan: RunPlan
    stays: bool


def ask_for_plan(
    process: subprocess.Popen[bytes], request: RunRequest, config: NodeConfig, doing: Doing
) -> RunPlan:
    """Return the answer of ``serve`` in ``process``, which has then ended unless it stays. Raises GossamerError."""
    assert process.stdin is not None
    assert process.stdout is not None
    with contextlib.suppress(OSError):
        process.stdin.write(_encode((os.getpid(), request, config)) + b"\n")
        process.stdin.flush()
    answer = _answer_in(process.stdout, doing)
    if isinstance(answer, _Planned) and answer.stays:
        process.stdout.close()
        return answer.plan
    process.communicate()
    if isinstance(answer, _Planned):
        return answer.plan
    raise answer or GossamerError(
        f"inspecting the model and the data crashed ({describe_exit_code(process.returncode)})",
        why="the machine may have run out of memory, or the device may be faulty",
        fix="test it: gossamer doctor",
    )


def _answer_in(lines: Iterable[bytes], doing: Doing) -> _Planned | GossamerError | None:
    for line in lines:
        with contextlib.suppress(msgspec.DecodeError):  # Libraries may print to standard output too.
            match _decode(line, protocol.Log | protocol.Doing | protocol.Crash | _Planned):
                case protocol.Log(level=level, event=event, fields=fields):
                    getattr(log, level)(event, **fields)
                case protocol.Doing(text=text):
                    doing(text)
                case protocol.Crash(failure=failure):
                    return failure.as_error()
                case _Planned() as planned:
                    return planned
    return None


def _encode(message: object) -> bytes:
    return msgspec.json.encode(message, enc_hook=str)


def _decode(data: bytes, kind: Any) -> Any:
    return msgspec.json.decode(data, type=kind, dec_hook=lambda _, text: Path(text))


def _send(event: protocol.Message) -> None:
    sys.stdout.buffer.write(b"\n" + _encode(event) + b"\n")
    sys.stdout.buffer.flush()


def serve(*, may_stay: bool) -> bool:
    """Answer one request. Return whether the process stays for other work: only its end frees all of a GPU."""
    parent, request, config = _decode(sys.stdin.buffer.readline(), tuple[int, RunRequest, NodeConfig])
    threading.Thread(target=die_with_parent, args=(parent,), name="parent watch", daemon=True).start()
    forward_logs(_send)
    try:
        plan = plan_run(request, config, lambda text: _send(protocol.Doing(text)))
        device = resolve_device(config.device)
        if stays := may_stay and device.type == "cpu":
            release_unused_models(device)
            gc.freeze()
            trim_heap()
        _send(_Planned(plan, stays))
    except Exception as error:
        _send(protocol.Crash(protocol.Failure.of(explained(error))))
        return False
    with open(os.devnull, "wb") as nowhere:  # The parent has stopped reading.
        os.dup2(nowhere.fileno(), sys.stdout.fileno())
    return stays
