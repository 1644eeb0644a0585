"""What streaming reads and holds, which models can share a pass, and what happens if the base's files change."""

import os
import shutil
from dataclasses import replace
from itertools import count

import pytest
import torch
import transformers
from torch import nn

from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.streaming.loading import stream_of
from gossamer.training.models.streaming.shared_pass import SharedPasses
from gossamer.training.models.streaming.transfer import BufferPool
from tests.devices.runs import relative_error
from tests.training.families import FAMILIES
from tests.training.streamed_runs import KINDS, count_reads, gradient_of, make_run, with_layers
from tests.training.tiny_models import VOCABULARY

STREAMED = {"rows": 1, "stream_from": "disk"}
NOT_SHARED = "this model's micro-batches cannot share a pass over the streamed layers"


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return make_run(tmp_path_factory.mktemp("run"), with_layers("Llama 3", num_hidden_layers=6), "q_proj")


@pytest.fixture
def own_run(run, tmp_path):
    """A run whose base the test may damage."""
    return replace(run, base=shutil.copytree(run.base, tmp_path / "base"))


def assert_streams_like_resident(run, **formats):
    """Resident weights that are mapped from a file are not aligned, so some fp32 kernels round differently."""
    _, expected = gradient_of(run.trainer("cpu", rows=1, **formats))
    assert relative_error(gradient_of(run.trainer("cpu", **STREAMED, **formats))[1], expected) < 1e-5


@pytest.mark.parametrize(("pass_rows", "passes"), [(0, 1), (2, 2)])
def test_micro_batches_share_a_pass_over_the_weights(run, monkeypatch, pass_rows, passes):
    trainer = run.trainer("cpu", **STREAMED, resident_layers=1, pass_rows=pass_rows)
    trainer.run_slice(1)
    stream_of(trainer.task.model).release_buffers()
    reads = count_reads(trainer, monkeypatch)
    trainer.run_slice(1)
    # Of the 5 streamed layers, the 2 at either end are still there when the direction changes.
    assert len(reads) == 2 + passes * (3 + 3)


def test_the_loss_can_be_computed_in_chunks(run, monkeypatch):
    monkeypatch.setattr("gossamer.training.inner.loss.SMALL_VOCABULARY_LOGITS", 4 * VOCABULARY)
    assert_streams_like_resident(run, base_dtype="bf16", autocast="bf16")


def test_streamed_layers_hold_no_weights(run):
    trainer = run.trainer("cpu", **STREAMED, resident_layers=2)
    trainer.run_slice(1)
    sizes = [layer.mlp.up_proj.weight.untyped_storage().nbytes() for layer in trainer.task.model.model.layers]
    assert [size > 4 for size in sizes] == [False, False, True, False, False, True]


def test_a_buffer_is_reused_only_when_nothing_refers_to_it():
    pool, parameter = BufferPool(torch.device("cpu")), nn.Parameter(torch.empty(100))
    kept = pool.allocate([parameter])[parameter][50:]
    address = kept.untyped_storage().data_ptr()
    other = pool.allocate([parameter])[parameter]
    assert other.data_ptr() != address
    del kept
    assert pool.allocate([parameter])[parameter].data_ptr() == address


@pytest.mark.system
@pytest.mark.parametrize("formats", [{}, {"base_dtype": "nf4", "autocast": "bf16"}], ids=["fp32", "nf4"])
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "Gemma 4" else pytest.mark.slow) for name in FAMILIES]
)
def test_every_family_can_be_streamed(tmp_path, log_entries, name, formats):
    assert_streams_like_resident(make_run(tmp_path, FAMILIES[name]), **formats)
    # Gemma 4 computes an extra input for each layer, with a projection that has an adapter.
    assert (NOT_SHARED in [entry["event"] for entry in log_entries]) == (name == "Gemma 4")


def test_gradients_flow_through_keys_and_values_that_layers_share(tmp_path, log_entries):
    assert_streams_like_resident(make_run(tmp_path, FAMILIES["Gemma 4"], "q_proj,k_proj,v_proj"))
    assert NOT_SHARED not in [entry["event"] for entry in log_entries]


def test_the_self_test_allows_for_layers_that_text_skips(tmp_path):
    family = FAMILIES["Llama 3.2 Vision"]
    text = family.config["text_config"] | {"cross_attention_layers": [2]}
    assert_streams_like_resident(
        make_run(tmp_path, replace(family, config=family.config | {"text_config": text}))
    )


@pytest.mark.parametrize("link", ["scaled", "modified in place", "skip connection"])
@pytest.mark.usefixtures("unshared_skeletons")
def test_layers_that_are_not_a_chain_get_a_pass_for_each_micro_batch(run, monkeypatch, log_entries, link):
    initialize = transformers.LlamaModel.post_init

    def add_link(model):
        outputs = []
        hooks = {
            "scaled": lambda _layer, _args, output: 2 * output,
            "modified in place": lambda _layer, _args, output: output.mul_(2),
            "skip connection": lambda _layer, _args, output: outputs.append(output),
        }
        model.layers[1].register_forward_hook(hooks[link])
        model.norm.register_forward_pre_hook(lambda _norm, args: args[0] + outputs.pop() if outputs else None)
        initialize(model)

    monkeypatch.setattr(transformers.LlamaModel, "post_init", add_link)
    assert_streams_like_resident(run)
    assert NOT_SHARED in [entry["event"] for entry in log_entries]


def test_slow_reads_are_reported_once_with_their_cost(run, monkeypatch, log_entries):
    model = run.trainer("cpu", **STREAMED).task.model
    stream, tokens = stream_of(model), torch.arange(8)[None]
    passes = SharedPasses(model, stream, clock=count(step=100).__next__)
    for _ in range(2):
        with passes.sharing([tokens]):
            model(tokens).sum().backward()
            stream.prefetcher.clear()
            stream.prefetcher.read_s += 90
    (event,) = [entry["event"] for entry in log_entries if "limits training" in entry["event"]]
    assert "of each pass of 100 s" in event


def overwrite(file):
    with file.open("r+b") as opened:
        opened.seek(-4, os.SEEK_END)
        opened.write(b"\1\2\3\4")
    os.utime(file, ns=(0, 0))


@pytest.mark.parametrize("plan", [{}, STREAMED], ids=["resident", "streamed"])
@pytest.mark.parametrize(
    "damage", [overwrite, lambda file: os.truncate(file, 100)], ids=["overwritten", "truncated"]
)
def test_a_changed_file_stops_training_before_the_next_update(own_run, plan, damage):
    trainer = own_run.trainer("cpu", **plan)
    trainer.run_slice(1)
    weights = trainer.read()
    damage(own_run.base / "model.safetensors")
    with pytest.raises(PretrainedError, match=r"model\.safetensors changed while it was in use") as caught:
        trainer.run_slice(1)
    assert caught.value.fix.endswith("gossamer run")
    assert trainer.step == 1
    assert torch.equal(trainer.read(), weights)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_training_continues_if_a_file_is_deleted_or_replaced(run, own_run, log_entries, is_replaced):
    trainer = own_run.trainer("cpu", **STREAMED)
    (own_run.base / "model.safetensors").unlink()
    if is_replaced:
        KINDS["dense"].save(own_run.base)
    assert torch.equal(gradient_of(trainer)[1], gradient_of(run.trainer("cpu", **STREAMED))[1])
    assert len([entry for entry in log_entries if "deleted or replaced" in entry["event"]]) == 1
