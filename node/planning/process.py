"""Plans a run in a process of its own, because planning tries the device, whose memory a node would never release.

The process reads the request and the settings from standard input. It answers with one JSON event per line.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import msgspec
import structlog

from gossamer.common.errors import GossamerError
from gossamer.common.processes import module_command, module_environment
from gossamer.common.system.processes import SHIELDED, describe_exit_code, die_with_parent
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.length import Doing
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.plan import RunPlan
from gossamer.node.planning.request import RunRequest
from gossamer.node.trainer import protocol
from gossamer.node.trainer.process import explained, forward_logs

MODULE = "gossamer.node.planning.main"

log = structlog.get_logger()


class _Planned(protocol.Message, frozen=True):
    plan: RunPlan


def plan_in_subprocess(request: RunRequest, config: NodeConfig, doing: Doing) -> RunPlan:
    """Return what ``plan_run`` does, and pass on its log and its errors."""
    with subprocess.Popen(  # noqa: S603
        module_command(MODULE),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=module_environment(),
        **SHIELDED,
    ) as process:
        try:
            answer = _converse(process, _encode((os.getpid(), request, config)), doing)
        except BaseException:
            process.kill()
            raise
    if isinstance(answer, RunPlan):
        return answer
    raise answer or GossamerError(
        f"inspecting the model and the data crashed ({describe_exit_code(process.returncode)})",
        why="the machine may have run out of memory, or the device may be faulty",
        fix="test it: gossamer doctor",
    )


def _converse(
    process: subprocess.Popen[Any], question: bytes, doing: Doing
) -> RunPlan | GossamerError | None:
    """Return the answer once the process has ended, or None if it died without one."""
    assert process.stdin is not None
    assert process.stdout is not None
    with contextlib.suppress(OSError), process.stdin as pipe:
        pipe.write(question)
    answer: RunPlan | GossamerError | None = None
    for line in process.stdout:
        with contextlib.suppress(msgspec.DecodeError):  # Libraries may print to standard output too.
            match _decode(line, protocol.Log | protocol.Doing | protocol.Crash | _Planned):
                case protocol.Log(level=level, event=event, fields=fields):
                    getattr(log, level)(event, **fields)
                case protocol.Doing(text=text):
                    doing(text)
                case protocol.Crash(failure=failure):
                    answer = failure.as_error()
                case _Planned(plan=plan):
                    answer = plan
    return answer


def _encode(message: object) -> bytes:
    return msgspec.json.encode(message, enc_hook=str)


def _decode(data: bytes, kind: Any) -> Any:
    return msgspec.json.decode(data, type=kind, dec_hook=lambda _, text: Path(text))


def _send(event: protocol.Message) -> None:
    sys.stdout.buffer.write(b"\n" + _encode(event) + b"\n")
    sys.stdout.buffer.flush()


def serve() -> None:
    parent, request, config = _decode(sys.stdin.buffer.read(), tuple[int, RunRequest, NodeConfig])
    threading.Thread(target=die_with_parent, args=(parent,), name="parent watch", daemon=True).start()
    forward_logs(_send)
    try:
        _send(_Planned(plan_run(request, config, lambda text: _send(protocol.Doing(text)))))
    except Exception as error:
        _send(protocol.Crash(protocol.Failure.of(explained(error))))
