"""Members join, return and leave runs that have real sizes, links and timeouts."""

import pytest

from benchmarks.merge.real_size import scripts
from benchmarks.merge.real_size.__main__ import DEFAULT_CASES, main
from benchmarks.merge.real_size.cases import Case
from benchmarks.merge.real_size.measure import measure
from gossamer.training.outer import partitions

SMALL_CASES = (
    "killed-members2-away30-partitions8",
    "join-members2-quota200-away180-partitions8",
    "night-members2-size135-age1-partitions8",
    "slow-members3-age2-partitions12",
    "relayed-members2-age2-partitions8",
    "shifts-age9-public-partitions16",
    "crowd-members3-size135-age1",
    "outage-members2-size135-age1-away150-partitions8",
    "abandoned-members2-size135-age1-away100",
    "fork-members3-size70-age1-partitions12",
    "budget-members3-size70-age1-budget40-hours168-watch20-slowdown16-partitions12",
    "crash-members3-age1-old-twice-partitions12",
)
"""What only real sizes show, with few members, values, partitions or earlier merges to save time.

``tests/netsim/swarms`` covers pauses, ends, limits, spikes, restarts and the other kinds of crash.
"""


@pytest.mark.parametrize("name", SMALL_CASES)
def test_small_case_meets_its_limits(name, monkeypatch):
    monkeypatch.setattr(partitions, "PARTITIONS_MAX", 2)  # Otherwise no shard has fewer than 8 partitions.
    outcome = measure(Case.parse(name))
    assert outcome.faults == [], outcome


@pytest.mark.slow
@pytest.mark.parametrize("name", DEFAULT_CASES)
def test_default_case_meets_its_limits(name):
    outcome = measure(Case.parse(name))
    assert outcome.faults == [], outcome


def test_a_missed_limit_fails_the_command(monkeypatch, capsys):
    monkeypatch.setattr(scripts, "STOP_S_MAX", 1)
    assert main(["stop-members2-age1", "--verbose"]) == 1
    printed = capsys.readouterr()
    assert "fault: stopping took over 1 s" in printed.out
    assert "merge 2 of [0, 1]" in printed.err


@pytest.mark.parametrize("name", ["jion", "join-up0", "join-upN", "join-public2", "join-members1"])
def test_an_invalid_case_is_a_usage_error(name):
    with pytest.raises(SystemExit, match="2"):
        main([name])
