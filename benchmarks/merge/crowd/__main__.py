"""Measure how much of the members' work is merged, with many members and on bad networks. Prints JSON lines.

    python -m benchmarks.merge.crowd 16-large-uneven-300s 4-small-blocked17-120s

A case is named MEMBERS-WORD-...-SECONDSs, with any combination of the words below. The members are production nodes in
the simulator, with the spec of ``gossamer train new --lora --public``.
Links have 20 Mbit/s up, 100 down and 30 ms of latency unless a word changes that. Members train a small quadratic
whose updates and states are padded to the size of adapters. Merges and evaluations take no computing time.

A newcomer replays the updates of earlier merges, after a full state if it needs one. Its download ends when it first
holds the newest merge, because it cannot contribute before that.

figures:
  steps_merged, steps_rejected, steps_lost, steps_waiting
      What became of the steps taken before the last merge began or, if that is more, in the first half of
      the run.
  steps_weighted
      The merged share, with each step counted by its weight relative to a voter's.
  delay_s, wire_s, delay_over_wire
      The median time from a contribution to its adoption, the time of a balanced all-reduce at the mean
      uplink, and their ratio.
  gap_s
      The longest time without a merge.
  never_contributed
      Running members that are in no merge, except newcomers that have seen at most three.
  honest_banned
      Members that another has banned. All members are honest.
  join_s
      The median time from a newcomer's start to its first merged contribution.
  full_weight_s, full_weight_s_max
      The median and the longest time from a newcomer's start until it is proven or has a vote, among the
      newcomers_at_full_weight.
  newcomer_merges_missed
      The most merges that passed between the end of a newcomer's download and its first contribution, or
      the end of the run. The download ends when it first holds the newest merge.
  newcomer_merges_missed_since_state
      The same, counted from the first merge that it adopts, so including those that passed while it
      replayed updates.
  newcomers_downloading
      Newcomers whose download has not ended.
  state_fetches
      Attempts to download one partition of the full state.
  overhead_mb
      All bytes beyond the balanced all-reduce, per member and merge.
"""

import argparse
import json

from benchmarks.merge.crowd.cases import WORDS, Case
from benchmarks.merge.crowd.measure import measure


def limited_case(text: str) -> tuple[Case, float]:
    name, _, cpu_s = text.partition("@")
    try:
        return Case.parse(name), float(cpu_s or "inf")
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.merge.crowd",
        description=__doc__,
        epilog="\n".join(f"  {word:10} {text}" for word, text in WORDS.items()),
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument(
        "cases",
        nargs="+",
        type=limited_case,
        metavar="CASE",
        help="NAME, or NAME@N to stop after N s of CPU time",
    )
    parser.add_argument(
        "--verbose", action="store_true", help="trace plans, failures, bans and merges on stderr"
    )
    arguments = parser.parse_args()
    for case, cpu_s_max in arguments.cases:
        figures = measure(case, cpu_s_max=cpu_s_max, verbose=arguments.verbose)
        rounded = {
            key: round(value, 3) if isinstance(value, float) else value for key, value in figures.items()
        }
        print(json.dumps(rounded), flush=True)


if __name__ == "__main__":
    main()
