"""The CPU stands in for a GPU. Its trace repeats its operators on the same memory, with the host's old values."""

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from gossamer.training.chat import graph
from gossamer.training.devices import graphs


class Trace(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.calls, self.overwritten, self.replays = [], [], 0

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs, declared = kwargs or {}, operator._schema.arguments
        if operator.is_view or torch.Tag.inplace_view in operator.tags:
            return operator(*args, **kwargs)
        given = dict(zip((each.name for each in declared), args, strict=False)) | kwargs
        written = [given[each.name] for each in declared if each.is_write and each.name in given]
        self.overwritten += [(each.detach(), each.clone()) for each in tree_leaves(written)]
        result = operator(*args, **kwargs)
        self.calls.append(
            (operator, *tree_map_only(torch.Tensor, torch.Tensor.detach, (args, kwargs, result)))
        )
        return result

    @torch.inference_mode()
    def undo(self):
        """A recording computes nothing."""
        for tensor, before in reversed(self.overwritten):
            tensor.copy_(before)

    @torch.inference_mode()
    def replay(self):
        self.replays += 1
        for operator, args, kwargs, results in self.calls:
            for old, new in zip(tree_leaves(results), tree_leaves(operator(*args, **kwargs)), strict=True):
                if isinstance(old, torch.Tensor):
                    old.copy_(new)


@pytest.fixture
def traces(monkeypatch):
    """The list of recordings."""

    def recorded(work, _device, _pool):
        with Trace() as trace:
            output = work()
        trace.undo()
        traces.append(trace)
        return lambda: trace.replay() or output

    traces = []
    for name, value in {"DEVICES": ("cpu",), "recorded": recorded, "new_pool": object}.items():
        monkeypatch.setattr(graphs, name, value)
    monkeypatch.setattr(graph, "_verdicts", {})
    return traces
