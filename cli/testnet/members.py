"""Claims a testnet's folder, and sets up its members."""

import json
import shutil
from pathlib import Path

import msgspec

from gossamer.cli.testnet.folder import TestnetError, another_testnet, purge, supervisor_home
from gossamer.cli.testnet.node_process import NodeProcess, free_ports
from gossamer.cli.testnet.plan import LaunchPlan
from gossamer.cli.testnet.program_process import ProgramProcess
from gossamer.common.private_file import create_private
from gossamer.common.system.files import write_text
from gossamer.node.home.config_file import load_config
from gossamer.node.home.folder import Home
from gossamer.node.runs import subspace_files
from gossamer.node.runs.pair_files import copy_pairs
from gossamer.node.shared_data.origins import remember_origins
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.training.publish.receipt import Receipt
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, run_id, spec_as_toml


def prepare_nodes(plan: LaunchPlan) -> tuple[list[NodeProcess], list[NodeProcess]]:
    """Claim the folder and write the run specs. Return the swarm's nodes and the baseline nodes, not yet started."""
    claim_folder(plan)
    ports = free_ports(plan.nodes + plan.alone)
    nodes = _programs(plan, ports) if plan.spec is None else _trainers(plan, plan.spec, ports)
    for node in nodes:
        node.settings["wait_for"] = "0" if node.alone else str(plan.nodes)
    return nodes[: plan.nodes], nodes[plan.nodes :]


def _programs(plan: LaunchPlan, ports: list[int]) -> list[NodeProcess]:
    nodes: list[NodeProcess] = []
    for index, port in enumerate(ports):
        alone = index >= plan.nodes
        name = f"alone-{index + 1 - plan.nodes}" if alone else f"node-{index + 1}"
        node = ProgramProcess(
            plan.folder, name, port=port, program=plan.program, is_founder=alone or not index, alone=alone
        )
        shutil.rmtree(node.invites, ignore_errors=True)  # They name the ports of an earlier start.
        nodes.append(node)
    return nodes


def _trainers(plan: LaunchPlan, spec: RunSpec, ports: list[int]) -> list[NodeProcess]:
    """The first node and the baselines measure all that ``gossamer run`` does. The others would only repeat that."""
    if not _key_file(plan.folder).exists():
        SwarmKey.generate().store(_key_file(plan.folder))
    write_text(spec_file := plan.folder / "run.toml", spec_as_toml(spec))
    nodes = [
        _node(plan, f"node-{number}", port, spec_file, part=f"{number}/{plan.nodes}")
        for number, port in enumerate(ports[: plan.nodes], start=1)
    ]
    if spec.stewards or spec.founder:
        _give_founders_key(plan, nodes[0].home)
    for node in nodes[1:]:
        node.measure = (
            ["own", "curve"] if spec.train.patience else ["own"]
        )  # A majority decides to stop early.
    alone_spec = plan.alone_spec or spec
    nodes += [
        _baseline(plan, alone_spec, number, port) for number, port in enumerate(ports[plan.nodes :], start=1)
    ]
    _assign_devices(nodes, plan, spec)
    for node in nodes:
        subspace_files.copy_subspace(spec, supervisor_home(plan.folder), node.home)
        copy_pairs(spec, supervisor_home(plan.folder), node.home)
        if plan.mixed_data:
            remember_origins(node.home, spec, plan.mixed_data)
    return nodes


def _give_founders_key(plan: LaunchPlan, home: Home) -> None:
    """The spec had to name its founder before any node had a home."""
    if not home.identity_file.exists():
        home.create()
        create_private(home.identity_file, supervisor_home(plan.folder).identity_file.read_bytes())


def _assign_devices(nodes: list[NodeProcess], plan: LaunchPlan, spec: RunSpec) -> None:
    """Spread the nodes over the GPUs, and divide the memory. Raises FitError."""
    # These load PyTorch, which the supervisor of programs does not need.
    from gossamer.node.planning.length import find_local_model
    from gossamer.node.planning.shared_machine import check_node_count, measure_devices, with_shares
    from gossamer.training.inner.workload import workload_of

    configs = [load_config(node.home.config_file, {}, {"device": plan.device}).config for node in nodes]
    devices = measure_devices(configs)
    model = None if spec.probes_weights else find_local_model(spec, plan.base)
    if model is not None and (work := workload_of(spec, model.pretrained.config)):
        check_node_count(configs, devices, spec, work)
    for node, config in zip(nodes, with_shares(configs, devices), strict=True):
        for key in ("device", "memory_bytes_max", "ram_bytes_max"):
            if value := getattr(config, key):
                node.settings[key] = str(value)


def _node(plan: LaunchPlan, name: str, port: int, spec_file: Path, *, part: str) -> NodeProcess:
    node = NodeProcess(
        plan.folder,
        name,
        port=port,
        part=part,
        spec_file=spec_file,
        alone=not part,
        base=plan.base,
        data=plan.data,
    )
    node.columns = plan.columns
    node.key_file = _key_file(plan.folder)
    return node


def _baseline(plan: LaunchPlan, spec: RunSpec, number: int, port: int) -> NodeProcess:
    """Return a node that trains on all of the data, as ``gossamer run`` would on one machine."""
    name = f"alone-{number}"
    # A different name gives a different run id, so a baseline node can never join another node.
    spec = msgspec.structs.replace(spec, name=f"{spec.name[:38]}.{name}", stewards=msgspec.UNSET)
    write_text(spec_file := plan.folder / f"{name}.toml", spec_as_toml(spec))
    return _node(plan, name, port, spec_file, part="")


def export_path(plan: LaunchPlan, run: str) -> Path:
    """Return the path for the run's model. An export that may not be replaced stays, and this one goes next to it."""
    suffix = "" if plan.spec and isinstance(plan.spec.model, HuggingFaceSpec) else ".safetensors"
    path = plan.folder / f"merged{suffix}"
    receipt = (Receipt.of_file if suffix else Receipt.of_folder)(path, run)
    return path if receipt.names or not path.exists() else plan.folder / f"merged-new{suffix}"


def _key_file(folder: Path) -> Path:
    """The swarm key keeps the machine's other users out of the testnet."""
    return folder / "swarm.key"


def claim_folder(plan: LaunchPlan) -> None:
    """Claim ``plan.folder``. It must be empty or hold the same testnet; ``plan.fresh`` deletes any earlier testnet."""
    marker = plan.folder / "testnet.json"
    claim = {"run_id": run_id(plan.spec).hex() if plan.spec else "", "nodes": plan.nodes, "alone": plan.alone}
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
