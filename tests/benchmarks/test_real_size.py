"""Members join, return and leave runs that have real sizes, links and timeouts."""

import pytest

from benchmarks.merge.real_size import scripts
from benchmarks.merge.real_size.__main__ import CRASHES, DEFAULT_CASES, main
from benchmarks.merge.real_size.cases import Case
from benchmarks.merge.real_size.measure import measure

SMALL_CASES = (
    "killed-members2-away30",
    "join-members2-quota200-away180",
    "night-members2-size135-age1",
    "slow-members3-age2",
    "relayed-members2-age2",
    "stop-members3-age1",
    "handover-members3-age9-public",
    "shifts-age9-public",
    "crowd-members3-size135-age1",
    "steady-members2-size135-age1",
    "outage-members2-size135-age1-away150",
    "abandoned-members2-size135-age1-away100",
    "fork-members3-size70-age1",
    "reboot-members2-size135-age1-away100",
    "pause-members2-size135-age1-away60",
    "finish-members2-size135-age1",
    "limit-members3-age1",
    "spike-members2-age2-partitions128",
    "budget-members3-size70-age1-budget40-hours168-watch20-slowdown16",
)
"""One case of each script, with few members, values or earlier merges to save time."""
LARGE_CASES = [
    pytest.param(name, marks=pytest.mark.slow) for name in DEFAULT_CASES if name not in SMALL_CASES + CRASHES
]


@pytest.mark.parametrize("name", [*SMALL_CASES, *CRASHES, *LARGE_CASES])
def test_case_meets_its_limits(name):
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
