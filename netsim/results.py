"""The JSON Lines format of simulation results, which are read back for replays and plots.

A results file has one ``Header`` and then, for each seed, its ``Sample`` and ``Event`` lines in order and one
``SeedResult``. Units are virtual seconds and bytes unless a name says otherwise. Files may be much larger
than memory, so they are read line by line.
"""

import math
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any, Literal

import msgspec

from gossamer.common.errors import GossamerError

FORMAT = 1

METRICS = {
    "final_loss": "final loss, mean over running nodes",
    "loss_spread": "highest minus lowest final loss",
    "merged_minus_local": "loss of the averaged weights minus the mean local loss, before the last merge",
    "dispersion": "final relative distance of the nodes' weights from their mean",
    "local_accuracy": "mean accuracy of the nodes before the last merge, or at the end",
    "merged_accuracy": "accuracy of the averaged weights at the same moment",
    "final_accuracy": "final accuracy, mean over nodes",
    "steps_to_80": "steps until the nodes' mean accuracy was 80 %",
    "variance_ratio_min": "variance of a layer's weights relative to the start, minimum over layers",
    "contraction": "factor per mix by which the nodes' distance from their mean shrinks",
    "mean_drift": "how far mixing moved the nodes' mean, in standard errors",
    "commits": "merges committed",
    "merges_due": "merges that came due",
    "commit_share": "share of due merges committed with 90 % of the members that stayed up",
    "commit_s": "median seconds until a due merge is committed",
    "liveness_commits": "merges of contributions in the liveness phase",
    "merge_wait_s": "longest wait for a due merge while there was no fault",
    "heads_apart_s": "longest time in which connected members had different heads after the faults",
    "core_apart_s": "longest time in which the core had different heads or weights after the faults",
    "finished_share": "share of running nodes that have the final merge",
    "votes_earned": "newcomers that earned a vote with their contributions",
    "plans": "plans that the run has had, if it has changed",
    "forks": "branches that arose",
    "combinations": "merges that combined two branches",
    "steps_marked": "steps before the liveness phase that left a mark in the weights",
    "steps_unsaved": "marked steps that a crash or a hung step lost before any merge or checkpoint",
    "steps_dropped": "marked steps lost with a dropped branch",
    "steps_rejected": "marked steps that the defenses rejected or rolled back",
    "steps_late": "marked steps that missed the final merge",
    "steps_interrupted": "marked steps that a restart lost to disk damage, missing records or compression",
    "join_rounds_max": "merges until the slowest new member contributed",
    "up_share": "mean share of machines that are up, excluding replaced ones",
    "mixes_per_node": "mixes per node, scaled to full uptime",
    "mix_failure_share": "share of mixes that failed",
    "bytes_per_node": "bytes sent per node, scaled to full uptime",
    "bytes_per_s_peak": "peak bytes per second of any machine, up or down",
    "messages": "data frames delivered",
    "deliveries_per_node_s": "deliveries per node and second",
    "deliveries_per_node_round": "deliveries per node and round",
    "deliveries_per_s": "deliveries per second of real time",
    "speedup": "virtual seconds per second of real time",
}
"""The metrics of a seed's summary and their descriptions, in display order."""


class _Line(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="line"):
    """Base class of all lines."""


class Header(_Line, frozen=True, kw_only=True, tag="header"):
    format: int
    version: str
    scenario: str
    """The complete scenario as TOML, with all overrides applied."""


class Sample(_Line, frozen=True, kw_only=True, tag="sample"):
    """A snapshot of the swarm. Lists are indexed by machine and hold None for machines that are off."""

    seed: int
    variant: str = ""
    at_s: float
    up: int
    seen: list[int | None]
    """How many members each node considers alive, including itself."""
    step: list[int | None]
    loss: list[float | None]
    """Each node's loss, if the learner can evaluate it cheaply. For a quadratic, the excess over the optimum."""
    merged_loss: float | None = None
    """The loss of the average of all live weights, if it is cheap to evaluate. No node need hold that average."""
    dispersion: float | None
    """The RMS distance of the nodes' weights from their mean, divided by the mean's norm. None if not finite."""
    height: list[int | None]
    """The number of committed merges that each node knows of."""
    bytes_sent: list[int]
    """The payload bytes sent by each machine so far, over all incarnations."""
    accuracy: list[float | None] = []
    """Each node's accuracy on the shared held-out set. Empty without labelled data."""
    merged_accuracy: float | None = None
    variance_ratio: float | None = None
    """A layer's weight variance relative to the start: the minimum over layers, averaged over nodes."""


class Event(_Line, frozen=True, kw_only=True, tag="event"):
    """A fault, the end of a fault, a start, a stop or a commit. Its repr is part of the trace hash."""

    seed: int
    variant: str = ""
    at_s: float
    what: str
    """A fault's kind, ``heal``, ``start``, ``stop``, ``commit`` or ``phase``."""
    machines: list[int]
    detail: str = ""
    until_s: float | None = None


class Failure(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    checker: str
    what: str
    at_s: float
    machine: int | None


class SeedResult(_Line, frozen=True, kw_only=True, tag="seed"):
    seed: int
    variant: str = ""
    verdict: Literal["passed", "failed"]
    failures: list[Failure]
    drawn: dict[str, Any]
    """The random choices made for this seed: kinds and rates of faults, and the machines in the core."""
    trace: str
    """The hex hash of all deliveries and events. Identical runs have identical hashes."""
    virtual_s: float
    wall_s: float
    deliveries: int
    summary: dict[str, float]
    """Metrics by name. ``[[expect]]`` bounds them, and the final table shows them."""


type ResultLine = Header | Sample | Event | SeedResult


class ResultsError(GossamerError):
    """A results file cannot be read."""


def header_for(scenario_toml: str) -> Header:
    return Header(format=FORMAT, version=version("gossamer"), scenario=scenario_toml)


def encode_line(line: ResultLine) -> bytes:
    """Encode ``line`` as newline-terminated JSON. Non-finite metrics are omitted because JSON cannot hold them."""
    if isinstance(line, SeedResult):
        finite = {name: value for name, value in line.summary.items() if math.isfinite(value)}
        line = msgspec.structs.replace(line, summary=finite)
    return msgspec.json.encode(line) + b"\n"


def read_header(path: Path) -> Header:
    """Return the first line of a results file. Raises ResultsError."""
    return next(_lines(path))  # type: ignore[return-value]


def read_lines(path: Path) -> Iterator[Sample | Event | SeedResult]:
    """Yield the lines that follow the header of a results file. Raises ResultsError."""
    lines = _lines(path)
    next(lines)
    yield from lines  # type: ignore[misc]


_DECODER = msgspec.json.Decoder(ResultLine)


class _VersionHeader(msgspec.Struct):
    """The header fields that all versions of the format share."""

    line: str
    format: int
    version: str = "unknown"


def _lines(path: Path) -> Iterator[ResultLine]:
    try:
        with path.open("rb") as file:
            yield _header(path, file.readline())
            for number, data in enumerate(file, start=2):
                try:
                    if not data.endswith(b"\n"):
                        raise ResultsError(
                            f"line {number} of {path} is truncated",
                            why="the simulation was interrupted while writing, so its last seed is incomplete",
                            fix=f"delete that line to read the rest: sed -i '$d' {path}",
                        )
                    line = _DECODER.decode(data)
                    if isinstance(line, Header):
                        raise msgspec.ValidationError("a second header")
                except msgspec.MsgspecError as error:
                    raise ResultsError(
                        f"line {number} of {path} is not a valid results line: {error}",
                        why="the file is damaged, so its other lines may be wrong too",
                        fix="generate it again: gossamer sim run",
                    ) from error
                yield line
    except OSError as error:
        raise ResultsError(
            f"cannot read the results {path}: {error.strerror}",
            why="results are written by gossamer sim run",
            fix="name a file that it wrote, for example --out FILE.jsonl",
        ) from error


def _header(path: Path, data: bytes) -> Header:
    try:
        versioned = msgspec.json.decode(data, type=_VersionHeader)
        if versioned.line != "header":
            raise msgspec.ValidationError(f"it begins with a {versioned.line}")
        if versioned.format != FORMAT:
            raise ResultsError(
                f"{path} has format {versioned.format}, this program reads format {FORMAT}",
                why=f"it was written by gossamer {versioned.version}, which uses a different format",
                fix="read it with that version, or generate it again: gossamer sim run",
            )
        return msgspec.json.decode(data, type=Header)
    except msgspec.MsgspecError as error:
        raise ResultsError(
            f"{path} is not a results file: {error}",
            why="a results file begins with a header that says what was simulated",
            fix="name a file that gossamer sim run wrote",
        ) from error
