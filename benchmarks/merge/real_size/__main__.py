"""Simulate members that join, return and leave a pretraining run with real sizes, links and timeouts.

    python -m benchmarks.merge.real_size [--seed N] [--verbose] [--crashes | SCRIPT-WORD-... ...]

It prints the figures of each case, and exits with 1 if one misses a limit or a checker fails.
"""

import argparse
import sys
import time

from benchmarks.merge.real_size.cases import WORDS, Case
from benchmarks.merge.real_size.measure import Outcome, measure
from benchmarks.merge.real_size.scripts import SCRIPTS

CRASHES = tuple(
    f"crash-members3-age1{words}" for words in ("", "-twice", "-trainer", "-old", "-old-twice", "-old-late")
)
DEFAULT_CASES = (
    "steady-age8",
    "join",
    "join-members2",
    "join-public",
    "night-members3",
    "join-members2-quota200-away180",
    "killed-members2-away30",
    "outage-age2-away30",
    "outage-age2-away120",
    "outage-members2-age2-away300",
    "outage-age2-away300",
    "outage-members16-age2-away300",
    "fork-age2",
    "abandoned-members2-age2-away300",
    "reboot-members3-age2-away300",
    "stop-age2",
    "stop-age2-up10",
    "handover-members3-age9-public",
    "shifts-age9-public",
    "pause-age2-away200",
    "finish-age2",
    "limit-members3-age1",
    "spike-age2-partitions128",
    "spike-age2-public",
    "slow-members3",
    "relayed-members2",
    "join-up5",
    "join-size1700",
    "join-members11-joiners8",
    "crowd-members32-age1-partitions128",
    "launch-members16-public-watch60",
    "launch-members32-public",
    "launch-members32-public-slowdown6",
    "orphaned-members4-public",
    "change-members32-public",
    *CRASHES,
)


def main(argv: list[str] | None = None) -> int:
    meanings = {name: script.__doc__ for name, script in SCRIPTS.items()} | WORDS
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="scripts and words:\n" + "\n".join(f"  {name:10}{text}" for name, text in meanings.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("cases", nargs="*", default=DEFAULT_CASES, help=f"default: {' '.join(DEFAULT_CASES)}")
    parser.add_argument("--crashes", action="store_true", help="run the default cases of the script crash")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--verbose", action="store_true", help="print a timeline of merges, logs and status")
    arguments = parser.parse_args(argv)
    try:
        cases = {name: _parse(name) for name in (CRASHES if arguments.crashes else arguments.cases)}
    except ValueError as error:
        parser.error(str(error))
    has_failed = False
    for name, case in cases.items():
        began_s = time.process_time()
        outcome = measure(case, seed=arguments.seed, verbose=arguments.verbose)
        _print(name, outcome, time.process_time() - began_s)
        has_failed |= bool(outcome.faults)
    return int(has_failed)


def _parse(name: str) -> Case:
    case = Case.parse(name)
    if case.script not in SCRIPTS:
        raise ValueError(f"unknown script {case.script!r}; the scripts are {', '.join(SCRIPTS)}")
    return case


def _print(name: str, outcome: Outcome, cpu_s: float) -> None:
    lines = [
        f"{name}: {'FAILED' if outcome.faults else 'passed'} in {cpu_s:.0f} s of CPU time",
        ", ".join(
            f"{round(value, 2 if value < 10 else 1):g} {unit}" for unit, value in outcome.figures.items()
        ),
        *(f"fault: {fault}" for fault in outcome.faults),
        *(f"problem: {problem}" for problem in outcome.problems),
        *(f"warning ({count}): {warning}" for warning, count in outcome.warnings.items()),
    ]
    print("\n  ".join(lines), flush=True)


if __name__ == "__main__":
    sys.exit(main())
