"""A recorded pass writes what a plain one does, or is not used."""

import weakref

import numpy as np
import pytest
import torch

from gossamer.training.chat import decoding, graph
from gossamer.training.chat.decoding import Decoder
from gossamer.training.chat.sampling import Sampling
from gossamer.training.devices import graphs
from tests.devices.traced_graphs import traces as traces
from tests.training.chat.generating import answers
from tests.training.families import FAMILIES

PROMPTS = [[11, 12, 13], [40, 41, 42, 43, 44, 45, 46]]
SAMPLING = Sampling(max_new_tokens=12, rules={"repetition_penalty": 2.0})


def load(name, folder):
    """Return a model that may use graphs, and its answers without them."""
    FAMILIES[name].save(folder)
    model = FAMILIES[name].load(folder)
    expected = answers(Decoder(model), PROMPTS, SAMPLING)
    graph.allow_graphs(model, fast_paths=True)
    return model, expected


@pytest.mark.parametrize(
    ("family", "is_recorded"),
    [("Qwen3", True), ("Gemma 3, text only", True), ("Gemma 4", True), ("Qwen3.5", False)],
)
def test_answers_are_those_of_plain_passes(family, is_recorded, traces, tmp_path, log_entries):
    model, expected = load(family, tmp_path)
    assert answers(Decoder(model), PROMPTS, SAMPLING) == expected
    assert [each.replays > 12 for each in traces] == [True] * is_recorded, log_entries


def test_a_long_text_gets_a_new_cache_and_the_last_one_is_freed(traces, tmp_path, monkeypatch):
    monkeypatch.setattr(decoding, "GRAPH_PASSES_MAX", 10)
    model, expected = load("Qwen3", tmp_path)
    decoder = Decoder(model)
    assert answers(decoder, PROMPTS, SAMPLING) == expected
    assert len(traces) == 2
    decoder.next_logits(np.array([[5, 6]]), 60)
    cache = weakref.ref(decoder._cache)
    traces.clear()
    decoder.release()
    assert cache() is None


def counts_on_the_host(model):
    def rotate(_module, args):
        calls.append(None)
        return args[0], args[1] * (1 + len(calls) * is_fixed[0])

    def note(_module, _args, kwargs):
        is_fixed[0] = type(kwargs.get("cache", kwargs.get("past_key_values"))).__name__ == "StaticCache"

    calls, is_fixed = [], [False]
    model.register_forward_pre_hook(note, with_kwargs=True)
    model.model.rotary_emb.register_forward_pre_hook(rotate)


def reads_a_value(model):
    model.model.norm.register_forward_pre_hook(lambda _, args: args[0] * bool(args[0].isfinite().all()))


def cannot_be_recorded(_model):
    def fail(*_):
        raise RuntimeError("operation not permitted when stream is capturing")

    graphs.recorded = fail


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (counts_on_the_host, "differ"),
        (reads_a_value, "needs the host"),
        (cannot_be_recorded, "not permitted"),
    ],
)
def test_a_faulty_graph_is_tried_once_and_never_used(fault, reason, traces, tmp_path, log_entries):
    model, expected = load("Qwen3", tmp_path)
    fault(model)
    assert [answers(Decoder(model), PROMPTS, SAMPLING) for _ in range(2)] == [expected] * 2
    assert [reason in each["reason"] for each in log_entries if "CUDA graph" in each["event"]] == [True]


def test_a_graph_is_not_replayed_after_a_weight_has_moved(traces, tmp_path):
    model, _ = load("Qwen3", tmp_path)
    decoder, tokens = Decoder(model), np.array([[5, 6, 7]])
    decoder.next_logits(tokens[:, :2], 60)
    replays, weight = traces[0].replays, model.model.norm.weight
    weight.data = 2 * weight.data
    torch.testing.assert_close(decoder.next_logits(tokens, 60), Decoder(model).next_logits(tokens))
    assert traces[0].replays == replays


def test_the_rows_follow_the_free_memory_and_the_settings(traces, tmp_path, monkeypatch):
    model, _ = load("Qwen3", tmp_path)
    rows = []
    for free in (0, 50 << 20, 1 << 40):
        monkeypatch.setattr(decoding, "spare_memory", lambda *_, free=free: free)
        rows.append(Decoder(model).rows_in_memory(1024))
    assert decoding.ROWS_MULTIPLE == rows[0] < rows[1] < rows[2] == decoding.ROWS_MAX
    graph.allow_graphs(model, fast_paths=False)
    answers(Decoder(model), PROMPTS, SAMPLING)
    assert not traces
