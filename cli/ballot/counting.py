"""Finds the ballot to count, prints the count, and stores it with the run's result."""

from collections.abc import Iterator, Sequence

import trio
from rich.markup import escape

from gossamer.cli.ballot.ballots import Ballot
from gossamer.cli.ballot.codes import Code, Found
from gossamer.cli.ballot.tally import ASPECTS, Tally
from gossamer.cli.ballot.win_rate import QUESTIONS_MIN, VOTERS_MIN, VOTES_MIN
from gossamer.cli.common import CommandContext
from gossamer.cli.inputs.model_source import of_run
from gossamer.cli.views.model_text import model_text
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import pluralize
from gossamer.node.daemon.control.socket import RecordVote
from gossamer.node.home.disk import LocalDisk
from gossamer.node.result.storage import MEASUREMENTS_FILE, read_measurements
from gossamer.node.result.votes import Vote
from gossamer.node.runs.past_runs import PastRun, past_run

LISTED_MAX = 50


def chosen(known: Sequence[Ballot], name: str, found: Sequence[tuple[str, Found]]) -> Ballot:
    """``known`` has the newest first. Raises GossamerError."""
    voted = {each.code.ballot for _, each in found if isinstance(each.code, Code)}
    if not (named := [each for each in known if each.id.startswith(name.lower())]):
        raise GossamerError(
            f"this home has no ballot {name}".strip(),
            why="only the home that wrote a page knows which answer is whose",
            fix=f"pass one of: {', '.join(each.id for each in known)}"
            if known
            else "pass that home: --home PATH",
        )
    return next((each for each in named if each.id in voted), named[0])


def show(common: CommandContext, tally: Tally, vote: Vote | None, without_code: list[str]) -> None:
    left_out = [*tally.left_out, *((name, "it has no code") for name in without_code)]
    result = {
        "ballot": tally.ballot.id,
        "models": tally.ballot.models,
        **tally.counts,
        **{
            aspect: {**tally.outcomes(aspect), "win_rate": vote and getattr(vote, aspect)}
            for aspect in ASPECTS
        },
        "repeats": tally.repeats,
        "corrections": len(tally.corrections()),
        "left_out": [{"where": where, "why": why} for where, why in left_out],
    }
    common.print(
        result,
        escape(
            model_text("\n".join(f"{label:<8} {text}" for label, text in _rows(tally, vote, without_code)))
        ),
    )


def _rows(tally: Tally, vote: Vote | None, without_code: list[str]) -> Iterator[tuple[str, str]]:
    (first, second), counts = tally.ballot.models, tally.counts
    voters, questions, votes = (pluralize(count, name[:-1]) for name, count in counts.items())
    yield "ballot", f"{tally.ballot.id}: {second} against {first}; {voters} cast {votes} on {questions}"
    for aspect in ASPECTS:
        outcomes = tally.outcomes(aspect)
        numbers = ", ".join(f"{name} {outcomes[name]:,}" for name in ("won", "lost", "tie", "neither"))
        yield aspect, f"win rate {getattr(vote, aspect).text}; {numbers}" if vote else numbers
    if vote is None:
        needed = f"{VOTERS_MIN} voters, {QUESTIONS_MIN} questions and {VOTES_MIN} votes"
        yield (
            "too few",
            f"a win rate needs at least {needed}, with each model on both sides; ask more speakers",
        )
    for where, why in tally.left_out[:LISTED_MAX]:
        yield "left out", f"{where}: {why}"
    if len(tally.left_out) > LISTED_MAX:
        yield "left out", f"{len(tally.left_out) - LISTED_MAX:,} more, which --json lists"
    if tally.repeats:
        yield "left out", f"{pluralize(tally.repeats, 'code')}, because only each voter's latest counts, once"
    if tally.half_votes:
        yield "left out", f"{pluralize(tally.half_votes, 'vote')} for only the language or only the content"
    if without_code:
        yield "left out", f"{pluralize(len(without_code), 'file')} without a code, such as {without_code[0]}"


def record(common: CommandContext, ballot: Ballot, vote: Vote | None) -> None:
    """Without a ``vote``, an earlier count is withdrawn. Raises GossamerError."""
    if not (ballot.run and past_run(common.home, bytes.fromhex(ballot.run))):
        if vote:
            common.hint(
                "card     no model card states this vote, because it is not on one of this home's runs"
            )
        return

    async def store(run: PastRun) -> None:
        disk = LocalDisk(common.home.run_folder(run.id))
        await MEASUREMENTS_FILE.write(disk, (await read_measurements(disk)).with_vote(ballot.weights, vote))

    request = RecordVote(ballot.weights, vote)
    of_run(
        common, ballot.run, lambda: common.request("record_vote", request), lambda run: trio.run(store, run)
    )
    stated = "this vote: gossamer export --out PATH" if vote else "no vote"
    common.hint(f"card     the result and later exports of these weights state {stated}")
