"""Which merges appear in the log."""

import msgspec
import pytest

from gossamer.node.rules.merge_rules import RunMergeRules
from gossamer.node.weights.merging import tracker
from gossamer.training.spec.run_spec import parse_run_spec
from tests.cli.fake_node import MERGE


class InfoLog(list):
    def info(self, event, *, height, **facts):
        self.append(height)

    def debug(self, event, **facts):
        pass


@pytest.mark.parametrize(("preset", "shown"), [("adaptive", [1, 121, 200]), ("every", list(range(1, 201)))])
def test_only_adaptive_runs_log_fewer_merges(monkeypatch, preset, shown):
    monkeypatch.setattr(tracker, "log", heights := InfoLog())
    log = tracker.MergeLog(RunMergeRules.of(parse_run_spec(f'name = "fast"\nschedule.preset = "{preset}"')))
    for height in range(1, 201):
        log.merged(msgspec.structs.replace(MERGE, height=height), height / 4, is_final=height == 200)
    assert heights == shown
