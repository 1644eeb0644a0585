"""A testnet's nodes together plan for no more RAM than is free, and the advice names a number that fits."""

import re
from dataclasses import replace

import pytest

from benchmarks.memory.cards import GIB, card
from benchmarks.memory.models import MODELS, spec_of, workload_for
from gossamer.node.base.execution_plan import plan_within_settings
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.shared_machine import check_node_count, with_shares
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.inner.memory.memory_estimate import host_memory_needed, memory_needed
from gossamer.training.inner.memory.memory_plan import FitError

RAM = 28 * GIB
CPU = DeviceCapabilities("cpu", RAM, fast_bf16=True, host_memory=RAM)
FIVE = [NodeConfig()] * 5


@pytest.fixture(scope="module")
def work():
    return workload_for(MODELS["Llama-3.1-8B"], spec_of())


def with_card(size):
    return {"cpu": CPU, "cuda:0": replace(card(size), host_memory=RAM)}


def test_layers_that_stream_through_ram_fit_together(work):
    devices = with_card(32)
    plans = [
        plan_within_settings(each, spec_of(), work, devices["cuda:0"]) for each in with_shares(FIVE, devices)
    ]
    assert {plan.stream_from for plan in plans} == {"ram"}
    assert sum(host_memory_needed(work, plan) for plan in plans) < RAM


def test_nodes_on_the_cpu_fit_together(work):
    plans = [plan_within_settings(each, spec_of(), work, CPU) for each in with_shares(FIVE[:2], {"cpu": CPU})]
    assert sum(memory_needed(CPU, work, plan) for plan in plans) < RAM


def test_a_refusal_names_a_number_of_nodes_that_fits(work):
    with pytest.raises(FitError, match="5 nodes") as caught:
        check_node_count(FIVE, with_card(12), spec_of(), work)
    assert "--nodes 1 " in caught.value.fix
    with pytest.raises(FitError, match="this model does not fit"):
        check_node_count(FIVE, with_card(2), spec_of(), work)


def test_streaming_that_fewer_nodes_would_avoid_is_reported(work, log_entries):
    check_node_count(FIVE, with_card(32), spec_of(), work)
    fewer = int(re.search(r"--nodes (\d)", log_entries.pop()["fix"])[1])
    check_node_count(FIVE[:fewer], with_card(32), spec_of(), work)
    assert not log_entries
    check_node_count(FIVE[: fewer + 1], with_card(32), spec_of(), work)
    assert log_entries
