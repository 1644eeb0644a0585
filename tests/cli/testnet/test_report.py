"""A testnet's views, report and folder, tested with canned statuses. tests/process uses real processes."""

import io
import json
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import msgspec
import pytest
from rich.console import Console

from gossamer.cli.common import CommandContext
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.main import main
from gossamer.cli.testnet.commands import _ask, _detach, _wait_until
from gossamer.cli.testnet.folder import TestnetError, purge, supervisor_home
from gossamer.cli.testnet.live_view import LiveView, NodeRow, PlainView, row_line, time_left, view_for
from gossamer.cli.testnet.members import claim_folder, prepare_nodes
from gossamer.cli.testnet.node_process import SAMPLE_EVERY_S, StallDetector, free_ports
from gossamer.cli.testnet.plan import LaunchPlan
from gossamer.cli.testnet.preparing import _spec_from_file
from gossamer.cli.testnet.report import (
    FinalReport,
    WeightsDiffer,
    build_report,
    check_weights,
    report_view,
    with_merged_loss,
)
from gossamer.cli.testnet.supervisor import best_sample, sample_requests
from gossamer.common.errors import GossamerError
from gossamer.loop.launcher import NodeLauncher
from gossamer.node.daemon.control.socket import NoDaemon
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.home.testnet_member import TestnetMember
from gossamer.node.model.chat_request import Sample
from gossamer.node.status import NodeStatus
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, load_run_spec, spec_as_toml
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec
from tests.cli.fake_node import MERGE, status_of

SPEC = RunSpec(name="demo")


def row(index: int, status: NodeStatus | None, **changes: object) -> NodeRow:
    values: dict[str, object] = {
        "name": f"node-{index + 1}",
        "alone": False,
        "part": f"{index + 1}/3",
        "state": status.phase if status else "starting",
        "pid": 4000 + index,
        "home": "/tmp/home",
        "restarts": 0,
        "status": status,
    }
    return NodeRow(**(values | changes))  # type: ignore[arg-type]


def finished(index: int, **changes: object) -> NodeRow:
    merge = msgspec.structs.replace(MERGE, **{"loss_before": 2.5 + index / 10, **changes})
    return row(index, status_of(index, phase="finished", step=100, last_merge=merge))


ALONE = row(
    0,
    status_of(0, phase="finished", step=100, last_merge=msgspec.structs.replace(MERGE, loss_before=2.375)),
    name="alone-1",
    alone=True,
)


def drawn(renderable: object) -> str:
    console = Console(file=io.StringIO(), width=200)
    console.print(renderable)
    return console.file.getvalue()  # type: ignore[attr-defined]


def test_plain_view_prints_first_loss_periodic_lines_and_final_state_once() -> None:
    out = io.StringIO()
    view = view_for(Console(file=out, width=200), "demo")
    assert isinstance(view, PlainView)
    starting, training = row(0, None), row(1, status_of(1))

    def lines_after(elapsed_s: float, *rows: NodeRow) -> list[str]:
        out.truncate(0)
        out.seek(0)
        view.show(rows, elapsed_s)
        return out.getvalue().splitlines()

    assert lines_after(1.0, starting, row(1, None)) == []
    (first,) = lines_after(1.5, starting, training)
    assert "step 50/100  loss 2.7500" in first
    assert "variance_corrected with CCCCCCCC at step 45, variance 0.50 -> 1.00" in first
    assert lines_after(2.0, starting, training) == []
    assert [line.split()[1] for line in lines_after(5.1, starting, training)] == ["node-1", "node-2"]
    assert len(lines_after(10.2, finished(0), training)) == 2
    assert [line.split()[1] for line in lines_after(15.3, finished(0), training)] == ["node-2"]


def test_time_remaining_is_that_of_the_last_running_node() -> None:
    rows = [row(index, status_of(index, remaining_s=left)) for index, left in enumerate((None, 40.0, 750.0))]
    assert time_left([*rows, row(0, status_of(0, remaining_s=9000.0), state="killed")]) == "about 12m left"
    assert row_line(rows[1], {}).count("about 40s left") == 1
    assert time_left(rows[:1]) == ""


def test_report_says_why_the_run_stopped_and_how_to_export_the_best_merge() -> None:
    problem = "export the best merge: gossamer export --which best"
    status = status_of(0, phase="finished", last_merge=MERGE, stop_reason="it overfits", problems=[problem])
    text = drawn(report_view(build_report([row(0, status)], run_id="ab", seconds=1.0)))
    assert "early, because it overfits" in text
    assert "gossamer export --home /tmp/home --which best" in text


def test_problem_is_appended_to_the_line() -> None:
    assert row_line(row(0, status_of(0, problem="no peer answers")), {}).endswith("! no peer answers")


def test_speed_uses_the_unit_of_the_model() -> None:
    assert "12,345 bytes/s" in row_line(row(0, status_of(0)), {})
    assert "12,345 tokens/s" in row_line(row(0, status_of(0, unit="token")), {})


def test_a_plain_line_shows_the_last_merge() -> None:
    status = status_of(0, mixing=False, last_merge=MERGE)
    assert f"  merge {status.last_merge.height}" in row_line(row(0, status), {})


def test_the_live_table_has_a_row_for_each_node_dead_or_alive() -> None:
    out = io.StringIO()
    console = Console(file=out, force_terminal=True, width=160, height=40)
    view = view_for(console, "testnet demo")
    assert isinstance(view, LiveView)
    with view:
        view.show([row(0, status_of(0)), row(1, status_of(1), state="killed"), row(2, None), ALONE], 65.0)
    for part in ("1m05s", "50/100", "killed", "starting", "trains alone", "3.0 MiB", "with node-2"):
        assert part in out.getvalue()


def test_equal_weights_are_reported_with_the_gain() -> None:
    report = build_report([finished(0), finished(1), finished(2), ALONE], run_id="0f" * 32, seconds=61.0)
    check_weights(report)
    assert report.weights_agree
    assert report.merged_loss == 2.25
    assert [node.loss_before for node in report.nodes] == [2.5, 2.6, 2.7]
    text = drawn(
        report_view(
            msgspec.structs.replace(
                report,
                difference=-0.125,
                margin=0.25,
                estimate="gossamer sim compare",
                sample="[bold]def\x1b[2J \u06cc\u200c\u062e",
                exported="m",
                exported_bytes=9,
            )
        )
    )
    for part in (
        "0.1250 below that of one machine (95% interval -0.3750 to +0.1250), which may be noise",
        "share this machine's cores",
        "gossamer sim compare",
        "3 of 3 nodes hold the same weights",
        "cd" * 32,
        "[bold]def\N{REPLACEMENT CHARACTER}[2J",
        "\u06cc\u200c\u062e",  # Persian needs the zero-width non-joiner.
    ):
        assert part in text
    assert msgspec.json.decode(msgspec.json.encode(report), type=FinalReport) == report


def test_initial_loss_is_shown_for_a_pretrained_model() -> None:
    started = row(0, status_of(0, phase="finished", step=100, last_merge=MERGE, loss_at_start=3.125))
    report = build_report([started, finished(1), ALONE], run_id="", seconds=1.0)
    assert report.start_loss == 3.125
    table = drawn(report_view(with_merged_loss(report, 2.0)))
    order = ["before training", "3.1250", "node-1", "node-2", "alone-1", "merged model", "2.0000"]
    places = [table.index(text) for text in order]
    assert places == sorted(places)
    assert "before training" not in drawn(report_view(build_report([finished(0)], run_id="", seconds=1.0)))


def test_merged_loss_applies_to_nodes_with_the_merged_weights() -> None:
    rows = [finished(0, loss_merged=None), finished(1, loss_merged=None), finished(2, weights_hash="00" * 32)]
    report = with_merged_loss(build_report(rows, run_id="", seconds=1.0), 2.0)
    assert report.merged_loss == 2.0
    assert [node.loss_merged for node in report.nodes] == [2.0, 2.0, 2.25]


def test_sample_requests_suit_the_model() -> None:
    tuned = HuggingFaceSpec(files="ab" * 32, files_bytes=1, parameters=1)
    text = msgspec.structs.replace(SPEC, model=tuned, data=TextDataSpec(), init="shared")
    assert {(request.prompt, request.count, request.which) for request in sample_requests(SPEC)} == {
        ("def ", 300, "anchor")
    }
    assert sample_requests(text) == [Sample(prompt="", count=100, which="anchor")]
    assert sample_requests(msgspec.structs.replace(text, data=JsonlDataSpec())) == sample_requests(text)


def test_sample_with_most_text_is_chosen() -> None:
    assert best_sample(["def a,\n" + " " * 100, "def a(b):\n    return b", ""]) == "def a(b):\n    return b"
    assert best_sample([]) is None


class Worker:
    """A stub node for the stall detector, with the CPU time of process ``pid``."""

    state, status, starts = "starting", None, 1

    def __init__(self, pid: int | None) -> None:
        self._pid = pid

    def row(self) -> NodeRow:
        return row(0, None, pid=self._pid)


def test_cpu_use_counts_as_activity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.cli.testnet.node_process.BUSY_SHARE", 0.001)
    detector = StallDetector([Worker(None), Worker(os.getpid())], 0.0)  # type: ignore[list-item]
    detector.idle_s(0.0)
    # The first sample counts all of this process's CPU time so far. After that it is idle.
    assert detector.idle_s(SAMPLE_EVERY_S) == 0.0
    assert detector.idle_s(1e6) == 1e6 - SAMPLE_EVERY_S


def test_state_change_counts_as_activity() -> None:
    worker = Worker(None)
    detector = StallDetector([worker], 0.0)  # type: ignore[list-item]
    detector.idle_s(0.0)
    assert detector.idle_s(500.0) == 500.0
    worker.state = "training"
    assert detector.idle_s(501.0) == 0.0
    assert detector.idle_s(502.0) == 1.0


def test_only_the_first_node_and_the_baselines_measure_all_losses(tmp_path: Path) -> None:
    swarm, baselines = prepare_nodes(plan(tmp_path, nodes=2, alone=1))
    measured = [tuple(node.measure) for node in (*swarm, *baselines)]
    assert measured == [NodeConfig().measure, ("own",), NodeConfig().measure]
    own, swarms = (load_run_spec(tmp_path / name) for name in ("alone-1.toml", "run.toml"))
    assert own == msgspec.structs.replace(swarms, name="demo.alone-1")


def test_programs_get_their_own_homes_and_stay_on_this_machine(tmp_path: Path) -> None:
    swarm, baselines = prepare_nodes(plan(tmp_path, spec=None, program=("python", "train.py"), alone=1))
    first, second, alone = (TestnetMember.of(node.environment()) for node in (*swarm, *baselines))
    assert [each.is_founder for each in (first, second, alone)] == [True, False, True]
    assert first.invites == second.invites != alone.invites
    assert [each.settings["wait_for"] for each in (first, second, alone)] == ["2", "2", "0"]
    with patch.dict(os.environ, swarm[0].environment()):
        launcher = NodeLauncher(
            "gossamer:join/1/real", "elsewhere", {"public": True, "lan": True}, private=False
        )
    assert (launcher.home, launcher.is_named) == (swarm[0].home, True)
    assert (launcher._config.public, launcher._config.lan, launcher._config.upnp) == (False, False, False)
    assert all("127.0.0.1" in address for address in launcher._config.listen)


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--steps", "5", "--", sys.executable], "--steps cannot describe"),
        (["--", "./none"], "no command ./none"),
    ],
)
def test_program_that_cannot_run_is_refused(tmp_path: Path, capsys, arguments, reason) -> None:
    assert main(["testnet", "up", "--dir", str(tmp_path), *arguments])
    assert reason in capsys.readouterr().err


def test_each_node_gets_its_part_of_the_data_and_the_baseline_all(tmp_path: Path) -> None:
    swarm, alone = prepare_nodes(plan(tmp_path, nodes=2, alone=1, data=Path("/srv/texts")))
    commands = [" ".join(node.command([])) for node in (*swarm, *alone)]
    assert all("--data /srv/texts" in command for command in commands)
    assert ["--part 1/2" in command for command in commands] == [True, False, False]
    assert "--part" not in commands[2]


def test_different_weights_are_a_failure() -> None:
    report = build_report(
        [finished(0), finished(1), finished(2, weights_hash="00" * 32)], run_id="", seconds=1.0
    )
    assert not report.weights_agree
    assert "DIFFERENT WEIGHTS" in drawn(report_view(report))
    with pytest.raises(WeightsDiffer, match="node-3: 0000"):
        check_weights(report)


def test_a_swarm_that_never_merged_has_failed() -> None:
    report = build_report([row(0, status_of(0, phase="finished"))], run_id="", seconds=1.0)
    assert "no merge was committed" in drawn(report_view(report))
    with pytest.raises(WeightsDiffer, match="node-1: no merge"):
        check_weights(report)


def test_killed_node_does_not_affect_agreement() -> None:
    dead = row(2, status_of(2), state="killed")
    report = build_report([finished(0), finished(1), dead], run_id="", seconds=1.0)
    assert report.weights_agree
    assert "node-3 (killed)" in drawn(report_view(report))


def plan(folder: Path, **changes: object) -> LaunchPlan:
    folder.mkdir(exist_ok=True)
    values: dict[str, object] = {
        "folder": folder,
        "spec": SPEC,
        "nodes": 2,
        "alone": 0,
        "keep": False,
        "kill_demo": False,
        "fresh": False,
    }
    return LaunchPlan(**(values | changes))  # type: ignore[arg-type]


def test_only_the_same_testnet_resumes_in_a_folder(tmp_path: Path) -> None:
    claim_folder(plan(tmp_path))
    (tmp_path / "node-1").mkdir()
    claim_folder(plan(tmp_path))
    with pytest.raises(TestnetError, match="another testnet"):
        claim_folder(plan(tmp_path, nodes=3))
    claim_folder(plan(tmp_path, nodes=3, fresh=True))
    assert not (tmp_path / "node-1").exists()
    assert json.loads((tmp_path / "testnet.json").read_text())["nodes"] == 3


@pytest.mark.parametrize("needed", ["base", "data"])
def test_fresh_does_not_delete_base_or_data(tmp_path: Path, needed: str) -> None:
    claim_folder(plan(tmp_path))
    merged = tmp_path / "merged.safetensors"
    merged.write_text("hours of learning")
    with pytest.raises(TestnetError, match="--fresh would empty") as refused:
        claim_folder(plan(tmp_path, nodes=3, fresh=True, **{needed: merged}))
    assert "--dir" in refused.value.fix
    assert merged.exists()


def test_folder_with_unrelated_files_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("years of work")
    with pytest.raises(TestnetError, match="do not belong to a testnet"):
        claim_folder(plan(tmp_path, fresh=True))
    assert (tmp_path / "thesis.tex").exists()


def test_purge_keeps_only_the_supervisor_files(tmp_path: Path) -> None:
    claim_folder(plan(tmp_path))
    supervisor_home(tmp_path).create()
    (tmp_path / "node-1" / "runs").mkdir(parents=True)
    purge(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["supervisor"]


def test_starting_testnet_is_not_reported_as_stopped(tmp_path: Path) -> None:
    with supervisor_home(tmp_path).lock(), pytest.raises(NoDaemon, match="starting or stopping") as refused:
        _ask(tmp_path, "status")
    assert f"kill {os.getpid()}" in refused.value.fix
    with pytest.raises(NoDaemon, match="no testnet is running"):
        _ask(tmp_path, "status")


def test_detached_testnet_reports_its_startup_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = tmp_path / "testnet.log"

    def ended(log_text: str) -> GossamerError:
        def start(*_: object, **__: object) -> SimpleNamespace:
            log.write_text(log_text)
            return SimpleNamespace(poll=lambda: 1, returncode=1)

        monkeypatch.setattr("gossamer.cli.testnet.commands.subprocess.Popen", start)
        with pytest.raises(GossamerError) as caught:
            _detach(CommandContext(), tmp_path)
        return caught.value

    fields = '{"code":3,"what":"there is no text","why":"an error: none is there","fix":"add some"}'
    error = ended(f'node-1 starting\n{{"error":{fields}}}\n')
    assert (error.what, error.why, error.fix) == ("there is no text", "an error: none is there", "add some")
    assert str(log) in ended("Killed\n").fix


def test_detached_testnet_suggests_status_and_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)

    def start(*_: object, **__: object) -> SimpleNamespace:
        supervisor_home(tmp_path / "mine").control_socket.touch()
        return SimpleNamespace(poll=lambda: None, pid=7)

    monkeypatch.setattr("gossamer.cli.testnet.commands.subprocess.Popen", start)
    (tmp_path / "mine").mkdir()
    _detach(CommandContext(), tmp_path / "mine")
    output = capsys.readouterr().out
    assert "gossamer testnet status --dir mine" in output
    assert "gossamer testnet down --dir mine" in output


def test_logs_command_is_printed_before_any_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "thesis.tex").write_text("years of work")
    assert main(["testnet", "up", "--dir", "mine"]) == ExitCode.FAILED
    output = capsys.readouterr().err
    assert "gossamer testnet logs --dir mine -f" in output
    assert "do not belong to a testnet" in output


def test_continued_run_needs_base_weights(tmp_path: Path) -> None:
    file = tmp_path / "more.toml"
    file.write_text(spec_as_toml(msgspec.structs.replace(SPEC, init="shared", start="ab" * 32)))
    with pytest.raises(GossamerError, match="weights that a testnet does not have") as caught:
        _spec_from_file(Mock(), Home.at(tmp_path / "home"), file, None, None)
    assert f"there: gossamer run --run {file}" in caught.value.fix


def test_wait_times_out() -> None:
    with pytest.raises(GossamerError, match="the testnet is still stopping after 0 s"):
        _wait_until(lambda: False, 0.0, "the testnet is still stopping")


def test_free_ports_differ() -> None:
    assert len(set(free_ports(20))) == 20


def test_controls_and_refusals_import_neither_torch_nor_libp2p(tmp_path: Path) -> None:
    commands = [["testnet", *words, "--dir", "none"] for words in (["status"], ["kill", "1"], ["down"])]
    program = (
        f"import sys; from gossamer.cli.main import main; [main(each) for each in {commands}];"
        "import gossamer.node.changes.permission, gossamer.node.runs.stored_run, gossamer.cli.testnet.supervisor;"
        "print({'torch', 'libp2p'} & set(sys.modules))"
    )
    shown = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, cwd=tmp_path)
    assert shown.stdout == "set()\n"


def test_help_imports_nothing_heavy() -> None:
    program = (
        "import sys; from gossamer.cli.main import main; main(['--help']);"
        "print({'torch', 'libp2p', 'trio', 'numpy'} & set(sys.modules), file=sys.stderr)"
    )
    shown = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert shown.stderr == "set()\n"
