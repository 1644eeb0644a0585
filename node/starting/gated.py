"""Keeps gated and private repositories of the Hub from strangers, until the run's founder has agreed."""

from collections.abc import Callable

from gossamer.common.errors import UsageError
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.downloads import hub
from gossamer.node.downloads.hub_data import HubName
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.runs.past_runs import past_run
from gossamer.node.runs.run_options import read_options
from gossamer.training.data.files.notes import read_note, write_note
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec

FILE = "shareable"
"""In the home's data folder: the repositories that are open to all, or that the user has agreed to share."""


def check_sharing(start: NodeStart, agrees: Callable[[str], bool]) -> None:
    """Call it once the run's key is settled. Raises GossamerError if the founder of an open run does not agree."""
    home, run, config = start.home, start.run_id, start.config
    if not (start.spec or read_options(home, run).spec_file):
        return
    if spec := start.spec or ((past := past_run(home, run)) and past.spec):
        served, shared = _served(spec), spec.shared_data
        if shared and not shared.name and config.data_path and (sliced := HubName.of(config.data_path)):
            served.add(("dataset", sliced.repository))  # Before version 0.10.0, a spec did not name it.
        _check(home, run, config, served, agrees, "admit only those whom you invite: add --private")


def check_change(
    home: Home, run: bytes, config: NodeConfig, before: RunSpec, after: RunSpec, agrees: Callable[[str], bool]
) -> None:
    """Like ``check_sharing``, for what a change of plan adds."""
    _check(home, run, config, _served(after) - _served(before), agrees, "add other data")


def _check(
    home: Home,
    run: bytes,
    config: NodeConfig,
    served: set[tuple[str, str]],
    agrees: Callable[[str], bool],
    remedy: str,
) -> None:
    cleared = read_note(home.data_folder / FILE, frozenset[tuple[str, str]]) or frozenset()
    is_open = not (home.swarm_key_file(run).exists() or config.allow)
    if config.share_gated or not (is_open and (unknown := served - cleared)):
        return
    answers = {each: hub.is_restricted(*each) for each in unknown}
    names = ", ".join(sorted(name for (_, name), is_restricted in answers.items() if is_restricted))
    if names and not agrees(f"Anyone who joins this run gets {names}, which the Hub restricts. Share it?"):
        raise UsageError(
            f"this run would pass {names} on to anyone who joins",
            why="it is gated or private on the Hub, or the Hub did not say that it is open",
            fix=[remedy, "or, if its terms allow that, set share_gated = true in config.toml"],
        )
    write_note(home.data_folder / FILE, cleared | {each for each in unknown if answers[each] is not None})


def _served(spec: RunSpec) -> set[tuple[str, str]]:
    """Streamed data is not passed on, nor are the weights of a model that is trained from scratch."""
    names = (each.name or each.made_from for each, _ in spec.shared_sources if not each.streamed)
    served = {("dataset", name) for name in names if name}
    if isinstance(spec.model, HuggingFaceSpec) and spec.model.name and not spec.is_from_scratch:
        served.add(("model", spec.model.name))
    return served
