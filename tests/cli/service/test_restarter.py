"""The loop that restarts a node on Windows."""

import sys
from unittest import mock

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.service import restarter
from gossamer.cli.service.restarter import keep_running


def test_failures_back_off_until_the_node_is_stopped() -> None:
    codes, pauses = iter([*[ExitCode.FAILED] * 8, ExitCode.HANDED_OVER, ExitCode.OK]), []
    assert keep_running(lambda: next(codes), lambda pause_s: bool(pauses.append(pause_s))) == ExitCode.OK
    assert pauses == [5, 10, 20, 40, 80, 160, 300, 300, 5]


def test_variables_before_the_command_reach_the_node(monkeypatch) -> None:
    monkeypatch.setattr(sys, "argv", ["", "CUDA_VISIBLE_DEVICES=1", "run", "--home=a"])
    monkeypatch.setattr(restarter.signal, "signal", lambda *_: None)
    monkeypatch.setattr(restarter.subprocess, "call", call := mock.Mock(return_value=ExitCode.OK))
    restarter.main()
    assert call.call_args.args[0][-3:] == ["gossamer", "run", "--home=a"]
    assert call.call_args.kwargs["env"]["CUDA_VISIBLE_DEVICES"] == "1"


def test_ctrl_c_ends_the_loop() -> None:
    assert keep_running(lambda: ExitCode.FAILED, lambda _: True) == ExitCode.FAILED
