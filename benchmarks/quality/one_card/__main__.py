"""Measure on one GPU how many machines a swarm is worth, with a real model and real text.

    python -m benchmarks.quality.one_card pretraining [--size 30M] [--model NAME] [--data PATH]
    python -m benchmarks.quality.one_card language [--rank 32] [--model NAME] [--data PATH]

The members take turns on the card, and merge when those of the real job would: pretraining a 360M model, or teaching
an 8B model a billion tokens. The single machine's rate and batch are tuned on the same card. The defaults are meant
for one night on a card with 24 GB. Repeat the command to resume after an interruption.
"""

import argparse
import logging
import sys
from collections.abc import Sequence
from pathlib import Path

import structlog

from benchmarks.quality.one_card.forecast import forecast
from benchmarks.quality.one_card.job import CardJob
from benchmarks.quality.pretraining.baselines import TUNING_SEED
from benchmarks.quality.pretraining.report import Report
from benchmarks.quality.pretraining.rows import Row
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import duration
from gossamer.node.home.folder import Home
from gossamer.training.spec.sizes import parse_size

MODEL = "HuggingFaceTB/SmolLM2-360M"
DATA = {
    "pretraining": "HuggingFaceFW/fineweb-edu:sample-10BT",
    "language": "HuggingFaceFW/fineweb-2:cym_Latn",
}
RESULTS = "results.jsonl"


def main(argv: Sequence[str] | None = None) -> None:
    arguments = _parse(argv)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    try:
        _measure(arguments)
    except GossamerError as error:
        sys.exit(f"error {error.what}\nfix   {error.fix}")
    except KeyboardInterrupt:
        sys.exit("interrupted; repeat the command to resume")


def _measure(arguments: argparse.Namespace) -> None:
    job = _job_of(arguments)
    _say("planning the job, and timing a few steps")
    rows = {
        f"{count} members": Row(job.swarm(count), job, arguments.rate, shortened=job.shortened)
        for count in arguments.members
    }
    spec, expected = job.spec(TUNING_SEED), forecast(rows.values())
    _say(
        f"one machine's run has {spec.train.steps:,} steps of a member, each with {spec.step_tokens:,} tokens"
    )
    _say(f"the longest run reads {expected.tokens_max:,.0f} tokens, and repeats the data if that has fewer")
    _say(f"all runs take about {duration(expected.total_s)}; those in {arguments.folder} are not repeated")
    _say(f"an interruption repeats only the current run, which takes up to {duration(expected.longest_s)}")
    if arguments.forecast:
        return
    report = Report(job.home.data_folder / RESULTS, [TUNING_SEED])
    for name, row in rows.items():
        report.add_swarm(name, row)
    print(report.tables())


def _job_of(arguments: argparse.Namespace) -> CardJob:
    home, is_pretraining = Home.at(arguments.folder), arguments.job == "pretraining"
    home.create()
    model = Path(arguments.model)
    return CardJob(
        model=str(model.resolve()) if model.is_dir() else arguments.model,
        data=Path(arguments.data or DATA[arguments.job]),
        size=arguments.size if is_pretraining else None,
        rank=None if is_pretraining else arguments.rank,
        shortened=arguments.shorten,
        home=home,
        device=arguments.device,
    )


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _size(text: str) -> int:
    if (size := parse_size(text)) is None:
        raise argparse.ArgumentTypeError("write a number of parameters, such as 30M")
    return size


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("job", choices=DATA)
    parser.add_argument("--model", default=MODEL, help="the model to teach, or the tokenizer for pretraining")
    parser.add_argument("--data", help="a file, a folder or a data set on the Hub")
    parser.add_argument("--size", type=_size, default="30M", help="the parameters to pretrain")
    parser.add_argument(
        "--rank", type=int, default=32, help="of the adapters; the real job has 1/32 of the width"
    )
    parser.add_argument("--members", nargs="+", type=int, default=(4, 16), metavar="N")
    parser.add_argument(
        "--rate", type=float, default=1.0, help="the swarms' learning rate, relative to the plan"
    )
    parser.add_argument(
        "--shorten", type=float, default=1.0, help="for a trial, take this many times fewer steps"
    )
    parser.add_argument("--forecast", action="store_true", help="only say how long it takes")
    parser.add_argument("--device", default="auto")
    parser.add_argument(
        "--folder", type=Path, default=Path("one-card"), help="for the results and the caches"
    )
    return parser.parse_args(argv)


if __name__ == "__main__":
    main()
