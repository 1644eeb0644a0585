"""The nodes of one machine are spread over its GPUs, and together plan for no more memory than is free."""

import json
import subprocess
from collections import Counter

import psutil
import pytest

from gossamer.cli.testnet.members import prepare_nodes
from gossamer.cli.testnet.plan import LaunchPlan
from gossamer.common.errors import GossamerError
from gossamer.node.base.execution_plan import plan_execution
from gossamer.node.home.config_file import load_config
from gossamer.node.planning import shared_machine
from gossamer.training.devices import placement
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.devices.placement import PROCESS_BYTES, Placement, place_nodes
from gossamer.training.inner.memory.memory_plan import FitError
from tests.training.devices.torch_builds import CU126, fake_torch

GIB = 1 << 30


@pytest.mark.parametrize(
    ("free_gib", "nodes", "expected"),
    [
        ({"cuda:0": 24}, 5, {"cuda:0": 5}),
        ({"mps": 16}, 3, {"mps": 3}),
        ({"cuda:0": 24, "cuda:1": 24}, 5, {"cuda:0": 3, "cuda:1": 2}),
        ({"cuda:0": 8, "cuda:1": 24}, 4, {"cuda:0": 1, "cuda:1": 3}),
        ({"cuda:0": 0, "cuda:1": 12}, 4, {"cuda:1": 4}),
    ],
)
def test_nodes_are_spread_and_their_shares_add_up(free_gib, nodes, expected):
    placed = place_nodes(["auto"] * nodes, {gpu: size * GIB for gpu, size in free_gib.items()})
    assert Counter(node.device for node in placed) == expected
    for gpu, count in expected.items():
        total = (
            sum(node.memory_bytes_max for node in placed if node.device == gpu) + (count - 1) * PROCESS_BYTES
        )
        assert total == (0 if count == 1 else pytest.approx(free_gib[gpu] * GIB, abs=count))


def test_named_devices_are_kept_and_counted():
    free = {"cuda:0": 8 * GIB, "cuda:1": 8 * GIB}
    half = (8 * GIB - PROCESS_BYTES) // 2
    assert place_nodes(["auto", "cuda", "cpu", "cuda:0", "cuda:7"], free) == [
        Placement("cuda:1"),
        Placement("cuda:0", half),
        Placement("cpu"),
        Placement("cuda:0", half),
        Placement("cuda:7"),
    ]


def test_nothing_is_limited_without_a_gpu():
    assert place_nodes(["auto"] * 2, {}) == [Placement("auto")] * 2


def test_the_query_reports_each_usable_gpu(monkeypatch, capsys):
    fake_torch(monkeypatch, CU126, capability=(7, 5))
    placement.main()
    assert json.loads(capsys.readouterr().out)["cuda:0"]["memory"] == GIB


@pytest.mark.system
@pytest.mark.usefixtures("preloaded")
def test_the_query_runs_in_a_process_of_its_own(monkeypatch):
    gpus = placement.usable_gpus()
    monkeypatch.setattr(placement, "usable_gpus", lambda: ["cuda:0"])
    assert list(placement.measure_gpus()) == gpus
    monkeypatch.setattr("sys.executable", "false")
    with pytest.raises(GossamerError) as caught:
        placement.measure_gpus()
    assert "--device cpu" in caught.value.fix


def settings_at_start(node, monkeypatch):
    """Return the settings that ``node`` would start with."""
    environment = {}
    monkeypatch.setattr(subprocess, "Popen", lambda *_, env, **__: environment.update(env))
    node.start([])
    return load_config(node.home.config_file, environment).config


@pytest.mark.parametrize(
    ("flag", "devices", "limited"),
    [
        (None, ["cuda:0", "cpu", "cuda:1", "cuda:0"], [True, False, False, True]),
        ("cuda:1", ["cuda:1"] * 4, [True] * 4),
        ("cpu", ["cpu"] * 4, [False] * 4),
    ],
)
def test_a_testnet_passes_the_placement_to_its_nodes(tmp_path, monkeypatch, spec, flag, devices, limited):
    gpu = DeviceCapabilities("cuda", 8 * GIB, fast_bf16=True)
    monkeypatch.setattr(shared_machine, "measure_gpus", lambda: {"cuda:0": gpu, "cuda:1": gpu})
    plan = LaunchPlan(tmp_path, spec, nodes=3, alone=1, keep=False, kill_demo=False, fresh=False, device=flag)
    home = prepare_nodes(plan)[0][1].home
    home.create()
    home.config_file.write_text('device = "cpu"\n')
    swarm, alone = prepare_nodes(plan)
    configs = [settings_at_start(node, monkeypatch) for node in swarm + alone]
    assert [config.device for config in configs] == devices
    assert [0 < config.memory_bytes_max < 4 * GIB for config in configs] == limited
    assert all(0 < config.ram_bytes_max < psutil.virtual_memory().total / 4 for config in configs)


def test_a_node_plans_within_its_limit(tmp_path, spec):
    def plan(limit):
        settings = {"GOSSAMER_DEVICE": "cpu", "GOSSAMER_MEMORY_BYTES_MAX": limit}
        return plan_execution(load_config(tmp_path / "config.toml", settings).config, spec)

    assert plan("0").rows == spec.train.batch
    assert plan("700 kB").rows < spec.train.batch
    with pytest.raises(FitError) as caught:
        plan("1 kB")
    assert "memory_bytes_max" in caught.value.why
