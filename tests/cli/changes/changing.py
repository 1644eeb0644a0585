"""Changes the plans of runs that have no node."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from gossamer.cli.common import CommandContext
from gossamer.cli.exit_codes import ExitCode
from gossamer.node.changes.deciding import Proposal, next_plan
from gossamer.node.changes.purging import delete_copies
from gossamer.node.rules.following import first_round
from gossamer.node.rules.plans import last_undoable
from gossamer.node.runs.past_runs import past_run
from gossamer.node.shared_data.records import discard_waiting
from gossamer.node.status import EMPTY_STATUS
from gossamer.training.spec.run_spec import spec_from_bytes
from tests.cli.commands.planning.taught_runs import started, text_of, write
from tests.cli.fake_node import MERGE

OLD, NEW, THIRD = range(1000, 1600), range(2000, 2300), range(3000, 3300)


@pytest.fixture
def running(gossamer, home, monkeypatch):
    """A function that starts a run, and returns it with the list of the specs that its node is asked to decide."""
    asked = []

    def request(_, method, params, **__):
        spec = past_run(home, run := home.last_run()).spec
        if method == "status":
            facts = {"peer": spec.founder, "phase": "training", "steps_total": 100, "remaining_s": 600.0}
            return replace(EMPTY_STATUS, run_id=run.hex(), last_merge=MERGE, **facts, **start.status)
        asked.append(spec_from_bytes(params.spec))
        return {"run": "0" * 64, "steps": asked[-1].train.steps}

    def start(*options, data="text", old=OLD):
        if old:
            write("text/old.txt", text_of(old))
        done = gossamer(
            "train", "new", "first.toml", "--model=model", "--lora", f"--data={data}", "--steps=100", *options
        )
        assert done.code == ExitCode.OK, done.err
        monkeypatch.setattr(CommandContext, "request", request)
        return started(home, "first.toml", data), asked

    start.status = {}
    return start


def changed(gossamer, home, asked, *options):
    """Make a change, enter its plan as a member would, and return the command's output, the run and the plan."""
    before = past_run(home, home.last_run())
    done = gossamer("train", "change", *options, "--yes")
    assert done.code == ExitCode.OK, done.err
    undone = last_undoable(before.spec) if "--undo" in options else None
    proposal = Proposal(asked[-1], None, undoes=undone)
    spec = next_plan(before.spec, proposal, first_round(before.spec), before.spec.founder, 0, 1e-3)
    for source, _ in spec.shared_sources:
        if source.cut:  # A member has not got the steward's records.
            discard_waiting(home.runs_folder, source)
    run = started(home, spec, epochs=0.01)
    delete_copies(home, spec)
    return done.err, run, spec


def files_in(home):
    return filter(Path.is_file, home.data_folder.rglob("*"))
