"""The folder of a testnet: whose it is, and what lies where in it.

    run.toml, alone-<n>.toml      the run specs of the swarm and of the nodes alone
    testnet.json                  which testnet the folder belongs to
    node-<n>/, alone-<n>/         the homes of the nodes
    supervisor/, testnet.log      the supervisor's own corner, never deleted while it may be in use
    report.json                   how it ended; merged.safetensors: the merged model
    merged/                       in its place, of a Hugging Face model: a directory like its own

Owns the layout, and the rule that a folder which holds other things is refused, because starting afresh empties it.
Starts no process.
"""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from gossamer.cli.testnet.node_process import NodeProcess, free_ports
from gossamer.cli.views.advice import Place, shown_from_here
from gossamer.common.errors import GossamerError
from gossamer.node.home.config import Measured
from gossamer.node.home.folder import AlreadyRunning, Home
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, run_id, spec_as_toml
from gossamer.training.spec.sections import MergeSpec, ScheduleSpec


class TestnetError(GossamerError):
    """A testnet could not be started, or did not come to its end."""

    __test__ = False


@dataclass(frozen=True, slots=True)
class Plan:
    """What ``gossamer testnet up`` was asked for."""

    folder: Path
    spec: RunSpec
    nodes: int
    alone: int
    keep: bool
    kill_demo: bool
    fresh: bool
    base: Path | None = None
    """Where what the run starts from lies."""
    data: Path | None = None
    """What the run learns from; each node learns from its part."""

    def typed(self, text: str) -> str:
        """``text`` with its commands as they have to be typed for this testnet."""
        return Place.of_testnet(self.folder).typed(text)


def lay_out(plan: Plan) -> tuple[list[NodeProcess], list[NodeProcess]]:
    """Claim the folder and write the run specs; returns the swarm's nodes and the nodes alone, none of them started.

    Of the losses that are alike everywhere, one node measures that of the start; the merged one is the supervisor's.
    """
    claim_folder(plan)
    ports = free_ports(plan.nodes + plan.alone)
    spec_file = plan.folder / "run.toml"
    spec_file.write_text(spec_as_toml(plan.spec))
    swarm = [
        _node(plan, f"node-{number}", number, port, spec_file)
        for number, port in enumerate(ports[: plan.nodes], start=1)
    ]
    swarm[0].measure = ["own"] if plan.alone else _with_start(plan.spec)
    alone = [_node_alone(plan, number, port) for number, port in enumerate(ports[plan.nodes :], start=1)]
    return swarm, alone


def _with_start(spec: RunSpec) -> list[Measured]:
    """The losses for the node that measures the start too, which the report shows only of a pretrained model."""
    return ["start", "own"] if isinstance(spec.model, HuggingFaceSpec) or spec.start else ["own"]


def _node(
    plan: Plan, name: str, number: int, port: int, spec_file: Path, *, alone: bool = False
) -> NodeProcess:
    node = NodeProcess(
        plan.folder,
        name,
        port=port,
        part=f"{number}/{plan.nodes}",
        spec_file=spec_file,
        alone=alone,
        base=plan.base,
        data=plan.data,
    )
    node.measure = ["own"]
    return node


def _node_alone(plan: Plan, number: int, port: int) -> NodeProcess:
    """A node on the same part of the data as ``node-<number>``, in a run of its own."""
    # Another name makes another run, so nodes alone can never meet anyone.
    spec = msgspec.structs.replace(
        plan.spec,
        name=f"{plan.spec.name[:38]}.alone-{number}",
        schedule=ScheduleSpec(preset="final-only"),
    )
    name = f"alone-{number}"
    spec_file = plan.folder / f"{name}.toml"
    spec_file.write_text(spec_as_toml(spec))
    node = _node(plan, name, number, port, spec_file, alone=True)
    if number == 1:
        node.measure = _with_start(plan.spec)
    return node


def place_for_merged(plan: Plan) -> Path:
    """Where the merged model goes; what an earlier end of this testnet left there is gone."""
    if not isinstance(plan.spec.model, HuggingFaceSpec):
        return plan.folder / "merged.safetensors"
    folder = plan.folder / "merged"
    if folder.exists():
        shutil.rmtree(folder)
    return folder


def supervisor_home(folder: Path) -> Home:
    """Where a testnet's supervisor has its lock and its control socket."""
    return Home.at(folder / "supervisor")


@contextlib.contextmanager
def held(folder: Path) -> Iterator[None]:
    """Keep other supervisors out of ``folder`` for the length of the block. Raises AlreadyRunning."""
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(supervisor_home(folder).lock())
        except AlreadyRunning as error:
            raise AlreadyRunning(
                f"a testnet is already running in {shown_from_here(folder)}",
                why="its nodes hold what lies there",
                fix="see it: gossamer testnet status    stop it: gossamer testnet down"
                "    or give this one a folder of its own: --dir FOLDER",
            ) from error
        yield


def as_begun_in(folder: Path, spec: RunSpec) -> RunSpec:
    """The built-in run ``spec``, with the merge settings of earlier releases if one of them began it in ``folder``."""
    earlier = msgspec.structs.replace(spec, merge=MergeSpec())
    try:
        claimed = json.loads((folder / "testnet.json").read_text())["run_id"]
    except (OSError, ValueError, KeyError, TypeError):
        return spec
    return earlier if claimed == run_id(earlier).hex() else spec


def claim_folder(plan: Plan) -> None:
    """Make ``plan.folder`` this testnet's: new, or left by the same testnet, or emptied when ``plan.fresh``."""
    marker = plan.folder / "testnet.json"
    claim = {"run_id": run_id(plan.spec).hex(), "nodes": plan.nodes, "alone": plan.alone}
    others = [path for path in plan.folder.iterdir() if path.name not in ("supervisor", "testnet.log")]
    if others and not marker.exists():
        raise TestnetError(
            f"{plan.folder} holds other things",
            why="a testnet empties its folder when it starts afresh",
            fix="name another folder: --dir PATH",
        )
    if others and plan.fresh:
        _spare(plan, plan.base, plan.data)
        purge(plan.folder)
    elif others and json.loads(marker.read_text()) != claim:
        raise TestnetError(
            f"{plan.folder} holds another testnet",
            why="its nodes could not go on with this run",
            fix="start afresh: --fresh    or name another folder: --dir PATH",
        )
    marker.write_text(json.dumps(claim) + "\n")


def _spare(plan: Plan, *needed: Path | None) -> None:
    """Raise TestnetError where starting afresh would delete what the run starts from or learns from."""
    for path in needed:
        if path is not None and path.resolve().is_relative_to(plan.folder.resolve()):
            raise TestnetError(
                f"{path} lies in {plan.folder}, which is emptied first",
                why="this testnet needs it",
                fix="name another folder for the testnet: --dir PATH",
            )


def purge(folder: Path) -> None:
    """Delete everything a testnet left in ``folder`` but its supervisor's own corner, which is in use."""
    for path in folder.iterdir():
        if path.is_dir() and path.name != "supervisor":
            shutil.rmtree(path)
        elif not path.is_dir() and path.name != "testnet.log":
            path.unlink()
