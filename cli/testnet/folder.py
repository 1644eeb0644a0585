"""The layout and ownership of a testnet's folder.

    run.toml, alone-<n>.toml      run specs of the swarm and of the baseline nodes
    testnet.json                  identifies the testnet that owns the folder
    node-<n>/, alone-<n>/         the nodes' homes
    supervisor/, testnet.log      the supervisor's files, never deleted because they may be in use
    report.json                   the final report
    merged.safetensors, merged/   the merged model (a directory for a Hugging Face model)

A folder that contains unrelated files is rejected, because ``--fresh`` would delete them.
"""

import contextlib
import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from gossamer.cli.testnet.node_process import NodeProcess, free_ports
from gossamer.cli.views.advice import CommandTarget, display_path
from gossamer.common.errors import GossamerError
from gossamer.common.private_file import create_private
from gossamer.common.system.files import delete_tree, write_text
from gossamer.node.home.config import MeasuredLoss
from gossamer.node.home.config_file import load_config
from gossamer.node.home.folder import AlreadyRunning, Home
from gossamer.node.planning.length import find_local_model
from gossamer.node.planning.shared_machine import check_node_count, measure_devices, with_shares
from gossamer.node.runs import subspace_files
from gossamer.node.runs.pair_files import copy_pairs
from gossamer.node.shared_data.origins import remember_origins
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.training.data.parsing.columns import NO_COLUMNS, Columns
from gossamer.training.inner.workload import workload_of
from gossamer.training.publish.receipt import Receipt
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, run_id, spec_as_toml
from gossamer.training.spec.sections import ScheduleSpec


class TestnetError(GossamerError):
    """A testnet failed to start or to finish."""

    __test__ = False


@dataclass(frozen=True, slots=True)
class LaunchPlan:
    """Everything that the supervisor needs to start the nodes."""

    folder: Path
    spec: RunSpec
    nodes: int
    alone: int
    keep: bool
    kill_demo: bool
    fresh: bool
    base: Path | None = None
    data: Path | None = None
    """The path of the training data. Each node trains on its own part."""
    device: str | None = None
    """The device for all nodes. Without it, each node's settings decide."""
    columns: Columns = NO_COLUMNS
    mixed_data: tuple[Path, ...] = ()
    """The further sources of a mixture."""
    real_run: str = ""
    """The command that starts the same job outside a testnet."""

    def save(self) -> None:
        """Leave this plan for a supervisor in the background."""
        _plan_file(self.folder).write_bytes(msgspec.json.encode(self, enc_hook=str))

    @classmethod
    def load(cls, folder: Path) -> LaunchPlan:
        return msgspec.json.decode(
            _plan_file(folder).read_bytes(), type=cls, dec_hook=lambda _, text: Path(text)
        )

    def adapt(self, text: str) -> str:
        return CommandTarget.for_testnet(self.folder).adapt(text)


def prepare_nodes(plan: LaunchPlan) -> tuple[list[NodeProcess], list[NodeProcess]]:
    """Claim the folder and write the run specs. Return the swarm's nodes and the baseline nodes, not yet started.

    Losses that are equal on all nodes are measured once: the initial loss by one node, and the merged loss on
    the supervisor's request.
    """
    claim_folder(plan)
    if not _key_file(plan.folder).exists():
        SwarmKey.generate().store(_key_file(plan.folder))
    ports = free_ports(plan.nodes + plan.alone)
    spec_file = plan.folder / "run.toml"
    write_text(spec_file, spec_as_toml(plan.spec))
    swarm = [
        _node(plan, f"node-{number}", number, port, spec_file)
        for number, port in enumerate(ports[: plan.nodes], start=1)
    ]
    if plan.spec.stewards:
        _give_steward_key(plan, swarm[0].home)
    swarm[0].measure = ["own"] if plan.alone else _losses_of_first_node(plan.spec)
    for node in swarm if plan.spec.train.patience else swarm[:1]:  # Early stopping needs a majority's curves.
        node.measure = [*node.measure, "curve"]
    for node in swarm:
        node.settings["wait_for"] = str(plan.nodes)
    alone = [_baseline_node(plan, number, port) for number, port in enumerate(ports[plan.nodes :], start=1)]
    _assign_devices([*swarm, *alone], plan)
    for node in (*swarm, *alone):
        subspace_files.copy_subspace(plan.spec, supervisor_home(plan.folder), node.home)
        copy_pairs(plan.spec, supervisor_home(plan.folder), node.home)
        if plan.mixed_data:
            remember_origins(node.home, plan.spec, plan.mixed_data)
    return swarm, alone


def _give_steward_key(plan: LaunchPlan, home: Home) -> None:
    """The spec had to name its steward before any node had a home."""
    if not home.identity_file.exists():
        home.create()
        create_private(home.identity_file, supervisor_home(plan.folder).identity_file.read_bytes())


def _assign_devices(nodes: list[NodeProcess], plan: LaunchPlan) -> None:
    """Spread the nodes over the GPUs, and divide the memory. Raises FitError."""
    configs = [load_config(node.home.config_file, {}, {"device": plan.device}).config for node in nodes]
    devices = measure_devices(configs)
    model = None if plan.spec.probes_weights else find_local_model(plan.spec, plan.base)
    if model is not None and (work := workload_of(plan.spec, model.pretrained.config)):
        check_node_count(configs, devices, plan.spec, work)
    for node, config in zip(nodes, with_shares(configs, devices), strict=True):
        for key in ("device", "memory_bytes_max", "ram_bytes_max"):
            if value := getattr(config, key):
                node.settings[key] = str(value)


def _losses_of_first_node(spec: RunSpec) -> list[MeasuredLoss]:
    """Return the losses that the first node measures. The initial loss is reported only for a pretrained model."""
    return ["start", "own"] if isinstance(spec.model, HuggingFaceSpec) or spec.start else ["own"]


def _node(
    plan: LaunchPlan, name: str, number: int, port: int, spec_file: Path, *, alone: bool = False
) -> NodeProcess:
    part = f"{number}/{plan.nodes}"
    node = NodeProcess(
        plan.folder,
        name,
        port=port,
        part=part,
        spec_file=spec_file,
        alone=alone,
        base=plan.base,
        data=plan.data,
    )
    node.columns = plan.columns
    node.measure = ["own"]
    node.key_file = _key_file(plan.folder)
    return node


def _baseline_node(plan: LaunchPlan, number: int, port: int) -> NodeProcess:
    """Return a node that trains in a separate run on the same data as ``node-<number>``."""
    # A different name gives a different run id, so a baseline node can never join another node.
    name = f"alone-{number}"
    needs_schedule = plan.spec.one_byte or plan.spec.shared_data or plan.spec.train.slowdown_max
    schedule = plan.spec.schedule if needs_schedule else ScheduleSpec(preset="final-only")
    spec = msgspec.structs.replace(
        plan.spec, name=f"{plan.spec.name[:38]}.{name}", schedule=schedule, stewards=msgspec.UNSET
    )
    spec_file = plan.folder / f"{name}.toml"
    write_text(spec_file, spec_as_toml(spec))
    node = _node(plan, name, number, port, spec_file, alone=True)
    if number == 1:
        node.measure = _losses_of_first_node(plan.spec)
    return node


def export_path(plan: LaunchPlan) -> Path:
    """Return the path for the run's model. An export that may not be replaced stays, and this one goes next to it."""
    suffix = "" if isinstance(plan.spec.model, HuggingFaceSpec) else ".safetensors"
    path = plan.folder / f"merged{suffix}"
    receipt = (Receipt.of_file if suffix else Receipt.of_folder)(path, run_id(plan.spec).hex())
    return path if receipt.names or not path.exists() else plan.folder / f"merged-new{suffix}"


def supervisor_home(folder: Path) -> Home:
    """Return the home that holds the supervisor's lock and control socket."""
    return Home.at(folder / "supervisor")


def _key_file(folder: Path) -> Path:
    """The swarm key keeps the machine's other users out of the testnet."""
    return folder / "swarm.key"


def _plan_file(folder: Path) -> Path:
    return supervisor_home(folder).data_folder / "launch.json"


def is_claimed(folder: Path) -> bool:
    return (folder / "testnet.json").exists()


def forget_preparation(folder: Path) -> None:
    """Delete the planned specs, drawn weights and calibrations, which ``purge`` leaves for the next testnet."""
    home = supervisor_home(folder)
    for each in (home.specs_folder, home.runs_folder, home.data_folder / subspace_files.FOLDER):
        if each.exists():
            delete_tree(each)


@contextlib.contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Lock ``folder`` against other supervisors. Raises AlreadyRunning."""
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(supervisor_home(folder).lock())
        except AlreadyRunning as error:
            raise AlreadyRunning(
                f"a testnet is already running in {display_path(folder)}",
                why="its nodes are using the folder",
                fix=[
                    "show it: gossamer testnet status",
                    "stop it: gossamer testnet down",
                    "or use another folder: --dir FOLDER",
                ],
            ) from error
        yield


def claim_folder(plan: LaunchPlan) -> None:
    """Claim ``plan.folder``. It must be empty or hold the same testnet; ``plan.fresh`` deletes any earlier testnet."""
    marker = plan.folder / "testnet.json"
    claim = {"run_id": run_id(plan.spec).hex(), "nodes": plan.nodes, "alone": plan.alone}
    others = [path for path in plan.folder.iterdir() if path.name not in ("supervisor", "testnet.log")]
    if others and not marker.exists():
        raise TestnetError(
            f"{plan.folder} contains files that do not belong to a testnet",
            why="--fresh would delete everything in the folder",
            fix="name another folder: --dir PATH",
        )
    if others and plan.fresh:
        is_drawn = plan.base and plan.base.is_relative_to(supervisor_home(plan.folder).data_folder)
        for path in (None if is_drawn else plan.base, plan.data, *plan.mixed_data):
            if path is not None and path.resolve().is_relative_to(plan.folder.resolve()):
                raise TestnetError(
                    f"{path} is inside {plan.folder}, which --fresh would empty",
                    why="this testnet needs it",
                    fix="name another folder for the testnet: --dir PATH",
                )
        purge(plan.folder)
    elif others and json.loads(marker.read_bytes()) != claim:
        raise another_testnet(plan.folder)
    write_text(marker, json.dumps(claim) + "\n")


def another_testnet(folder: Path) -> TestnetError:
    return TestnetError(
        f"{folder} holds another testnet",
        why="its nodes cannot resume with this run spec and number of nodes",
        fix=["delete it and start over: --fresh", "or name another folder: --dir PATH"],
    )


def purge(folder: Path) -> None:
    """Delete everything in ``folder`` except the supervisor's files, which are in use."""
    for path in folder.iterdir():
        if path.is_dir() and path.name != "supervisor":
            delete_tree(path)
        elif not path.is_dir() and path.name != "testnet.log":
            path.unlink()
