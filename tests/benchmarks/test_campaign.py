"""An interrupted campaign resumes, and a failed seed is reported with its replay command."""

from pathlib import Path

import pytest

from benchmarks.endurance import campaign
from benchmarks.stored_results import ResultStore
from gossamer.netsim.plan.registry import load_scenario
from gossamer.netsim.results import Failure, SeedResult
from gossamer.netsim.run.campaign import Job

SPLIT = Failure(checker="agree", what="two heads", at_s=3600.0, machine=None)


def seed_result(seed: int, *failures: Failure) -> SeedResult:
    return SeedResult(
        seed=seed,
        verdict="failed" if failures else "passed",
        failures=list(failures),
        drawn={},
        trace="00",
        virtual_s=3600.0,
        wall_s=30.0,
        deliveries=1,
        summary={
            "forks": 3.0 * (seed % 2),
            "liveness_commits": 2.0,
            "steps_marked": 300.0,
            "heads_apart_s": 10.0 * seed**2,
        },
    )


def test_only_missing_seeds_are_run_and_all_are_summarized(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run: list[int] = []

    def run_campaign(jobs: list[Job], *, view: campaign.OutcomeRecorder, **_: object) -> None:
        for job in jobs:
            run.append(job.seed)
            view.finished(seed_result(job.seed, *[SPLIT] * (job.seed == 3)))

    file = tmp_path / "outcomes.jsonl"
    stored = ResultStore(file, campaign.SeedOutcome)
    keys = campaign.keys_of(load_scenario(campaign.SCENARIO), range(2))
    for seed in keys:
        campaign.OutcomeRecorder(stored, keys).finished(seed_result(seed))
    monkeypatch.setattr(campaign, "run_campaign", run_campaign)
    monkeypatch.setattr("sys.argv", ["campaign", "--seeds", "0:5", "--kept", str(file)])
    assert campaign.main() == 1
    assert run == [2, 3, 4]
    output = capsys.readouterr().out
    assert "4 of 5 seeds passed" in output
    assert "2 forked, 0 combined branches, and 5 were still merging" in output
    assert "1,500 steps" in output
    assert "median 40 s, 90th percentile 160 s, longest 160 s, in 5 seeds" in output
    assert "gossamer sim replay 3 users-swarm-test    agree: two heads" in output
    campaign.main()
    assert run == [2, 3, 4, 3], "only the failed seed is run again"


def test_seed_whose_process_was_killed_is_run_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    killed = Failure(checker="process", what="the process was ended by SIGKILL", at_s=0.0, machine=None)
    ends = [seed_result(0, killed), seed_result(0)]
    monkeypatch.setattr(campaign, "run_campaign", lambda _, *, view, **__: view.finished(ends.pop(0)))
    monkeypatch.setattr(
        "sys.argv", ["campaign", "--seeds", "0:1", "--kept", str(tmp_path / "outcomes.jsonl")]
    )
    assert campaign.main() == 1
    assert "1 interrupted" in capsys.readouterr().out
    assert campaign.main() == 0
    assert ends == []


def test_the_worst_run_is_the_one_that_lost_the_largest_share() -> None:
    def outcome(seed: int, **counts: int) -> campaign.SeedOutcome:
        return campaign.SeedOutcome(
            key="",
            seed=seed,
            verdict="passed",
            failures=[],
            trace="",
            wall_s=1.0,
            counts=counts,
            among="friends",
        )

    runs = [
        outcome(1, steps_marked=900, steps_late=30),
        outcome(2, steps_marked=40, steps_late=3, steps_unsaved=7),
    ]
    assert [*campaign.worst_runs(runs)] == ["among friends, seed 2 lost the most: 10 of 40 steps, or 25.0%"]
