"""The driver records the backward pass and notices freed memory, and a graph keeps its own."""

import gc

import pytest
import torch

from gossamer.training.devices import graphs
from tests.cuda.members import CUDA, host_waits


def matrix():
    return torch.zeros(2048, 2048, device=CUDA, dtype=torch.float16)


def graph_of(work):
    graphs.rehearsed(work, CUDA)
    return graphs.recorded(work, CUDA, graphs.new_pool())


def test_the_backward_pass_is_recorded():
    weight, is_recorded = matrix().requires_grad_(), []
    weight.register_hook(lambda _: is_recorded.append(torch.cuda.is_current_stream_capturing()))
    graph_of(lambda: torch.autograd.grad((weight @ weight).sum(), weight)[0])
    assert is_recorded == [False, True]


def test_a_replay_of_freed_memory_is_reported():
    inputs = [torch.zeros(4096, 4096, device=CUDA, dtype=torch.float16)]
    replay = graph_of(lambda: inputs[0] @ inputs[0])
    replay()
    inputs.clear()
    torch.cuda.empty_cache()
    with pytest.raises(RuntimeError, match="illegal memory access"):
        replay()


def test_a_graph_keeps_its_workspace_when_another_ends():
    inputs = matrix()
    replay = graph_of(lambda: inputs @ inputs)
    graph_of(lambda: inputs @ inputs)
    gc.collect()
    torch.cuda.empty_cache()
    assert replay().shape == inputs.shape


def test_a_pool_is_freed_only_after_its_last_replay():
    runner = graphs.Graphs(CUDA)
    runner.is_on = True
    for _ in range(2):
        runner.run(torch.neg, matrix())
    before = host_waits()
    assert runner.release()
    assert host_waits() > before
