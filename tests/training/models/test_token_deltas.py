"""With LoRA, special tokens that the base model never learned are trained, and every export has them."""

from dataclasses import replace

import pytest
import torch
import trio
from msgspec import UNSET, structs

from gossamer.node.base.base import spec_based_on
from gossamer.node.model.notes import log_model_notes
from gossamer.node.model.service import facts_of
from gossamer.training.chat.decoding import with_weights
from gossamer.training.inner import loss
from gossamer.training.inner.evaluation import held_out_loss
from gossamer.training.inner.workload import workload_of
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.loading import embedding_rows
from gossamer.training.models.tuning import tuned_checkpoint
from gossamer.training.publish.model_folder import write_model
from gossamer.training.spec.run_spec import parse_run_spec
from gossamer.training.spec.sections import AdamWSpec
from gossamer.training.spec.token_rows import pack_rows
from tests.devices.runs import LORA, SPEC, make_run, relative_error
from tests.training import streamed_runs
from tests.training.families import FAMILIES
from tests.training.models.altered_models import END, START, TOKENS, forget_end
from tests.training.publish.cards import CARD
from tests.training.streamed_runs import gradient_of
from tests.training.tiny_models import CHATML, save_model


def forget_tied_end(model):
    model.config.tie_word_embeddings = True
    model.lm_head.weight = model.model.embed_tokens.weight
    forget_end(model)


def new_spec(base, keys=""):
    return trio.run(spec_based_on, parse_run_spec(SPEC.format(lora=f"{LORA}\n{keys}")), base)


def with_tokens(run, *tokens):
    model = structs.replace(run.spec.model, lora=structs.replace(run.spec.model.lora, train_tokens=tokens))
    return replace(run, spec=structs.replace(run.spec, model=model))


def trained_weights(trainer):
    return {
        name: each.detach().clone()
        for name, each in trainer.task.model.named_parameters()
        if each.requires_grad
    }


@pytest.fixture(scope="module", params=[forget_end, forget_tied_end])
def frozen_run(request, tmp_path_factory):
    return make_run(tmp_path_factory.mktemp("run"), f"{LORA}\ntrain_tokens = []", request.param)


@pytest.fixture
def run(frozen_run):
    return with_tokens(frozen_run, "<|im_end|>")


def test_new_run_trains_only_the_untrained_token(frozen_run, monkeypatch):
    monkeypatch.setattr(embedding_rows, "BLOCK_VALUES", 1000)
    assert new_spec(frozen_run.base).model.lora.train_tokens == ("<|im_end|>",)
    assert new_spec(frozen_run.base, "train_tokens = []").model.lora.train_tokens == ()


def test_a_token_that_stays_frozen_is_named(frozen_run, log_entries):
    log_model_notes(facts_of(frozen_run.trainer("cpu").task))
    assert any("cannot learn '<|im_end|>'," in entry["event"] for entry in log_entries)


def test_added_tokens_are_refused_until_the_model_is_resized(tmp_path):
    model = save_model(tmp_path, "llama", chat=CHATML)
    assert new_spec(tmp_path).model.lora.train_tokens is UNSET
    model.resize_token_embeddings(START)
    model.save_pretrained(tmp_path)
    with pytest.raises(PretrainedError, match=r"no embedding for .*im_end") as refused:
        new_spec(tmp_path)
    assert "resize_token_embeddings" in refused.value.fix
    model.resize_token_embeddings(END + 1)
    model.save_pretrained(tmp_path)
    assert new_spec(tmp_path).model.lora.train_tokens == ("<|im_start|>", "<|im_end|>")


def test_end_token_is_learned(run):
    trainer = run.trainer("cpu")
    assert trainer.layout.total == workload_of(run.spec, trainer.task.pretrained.config).trained
    assert trainer.task.unlearnable_tokens() == []
    trainer.run_slice(8)
    inputs, targets = trainer.task.batch(0)
    logits = trainer.task.model(inputs)[targets == END]
    assert (logits[:, END] - logits[:, END + 1]).mean() > 0.1


def test_chunked_loss_has_the_same_gradient(run, monkeypatch):
    whole = run.trainer("cpu")
    expected = gradient_of(whole)[1]
    weights = {name: 3 * each for name, each in trained_weights(whole).items()}
    expected_loss = held_out_loss(whole.task, weights, None)
    monkeypatch.setattr(loss, "chunk_tokens", lambda *_, **__: 3)
    chunked = run.trainer("cpu")
    assert held_out_loss(chunked.task, weights, None) == pytest.approx(expected_loss, rel=1e-5)
    assert relative_error(gradient_of(chunked)[1], expected) < 1e-4


@pytest.mark.sweep
@pytest.mark.parametrize("plan", [{}, {"base_dtype": "nf4", "autocast": "bf16"}])
def test_streamed_base_has_the_same_gradient(run, plan, log_entries):
    streamed = gradient_of(run.trainer("cpu", rows=1, stream_from="disk", **plan))[1]
    assert relative_error(streamed, gradient_of(run.trainer("cpu", rows=1, **plan))[1]) < 1e-4
    assert not any("cannot share a pass" in entry["event"] for entry in log_entries)


def check_exports(run, folder):
    """Return the task, its weights and the merged model."""
    import peft

    trainer = run.trainer("cpu")
    trainer.write(0.1 * torch.randn(trainer.layout.total, generator=torch.Generator().manual_seed(0)))
    task, weights = trainer.task, trained_weights(trainer)
    expected, load = task.model(TOKENS), type(task.model).from_pretrained
    trainer.write(torch.zeros(trainer.layout.total))
    adapter = write_model(folder / "adapter", task, weights, merged=False, card=CARD).folder
    models = {
        "chat": with_weights(task.model, weights),
        "merged": load(write_model(folder / "merged", task, weights, merged=True, card=CARD).folder),
        "peft": peft.PeftModel.from_pretrained(load(run.base), adapter),
        "transformers": load(adapter),
    }
    for name, model in models.items():
        assert relative_error(model(input_ids=TOKENS).logits, expected) < 1e-4, name
    return task, weights, models["merged"]


@pytest.mark.parametrize("has_rows", [False, True])
def test_exports_compute_what_was_trained(run, tmp_path, monkeypatch, has_rows):
    import gguf

    from gossamer.training.publish.gguf.export import write_gguf

    run = with_rows(run) if has_rows else run
    monkeypatch.setattr(tuned_checkpoint, "BLOCK_VALUES", 1000)
    task, weights, merged = check_exports(run, tmp_path)
    write_gguf(tmp_path / "model.gguf", task, weights, name="tuned", run="ab12")
    stored = {each.name: torch.tensor(each.data) for each in gguf.GGUFReader(tmp_path / "model.gguf").tensors}
    assert torch.equal(stored["token_embd.weight"], merged.get_input_embeddings().weight)
    assert torch.equal(stored.get("output.weight", stored["token_embd.weight"]), merged.lm_head.weight)


@pytest.mark.parametrize("family", ["Gemma 3", "Qwen3.5"])
def test_scaled_and_nested_embeddings_are_exported(tmp_path, family):
    check_exports(with_tokens(streamed_runs.make_run(tmp_path, FAMILIES[family]), "b", "a"), tmp_path)


ROWS = range(1, 200, 2)


def with_rows(run, ids=ROWS):
    lora = structs.replace(run.spec.model.lora, train_rows=pack_rows(ids))
    optimizer = AdamWSpec(learning_rate=2e-4, warmup_steps=0, weight_decay=0, scale_with_weights=True)
    model = structs.replace(run.spec.model, lora=lora)
    return replace(run, spec=structs.replace(run.spec, model=model, optimizer=optimizer))


def test_only_the_listed_rows_are_trained(run):
    trainer = with_rows(run).trainer("cpu")
    assert trainer.layout.total == workload_of(trainer.spec, trainer.task.pretrained.config).trained
    embeddings, tokens = trainer.task.model.get_input_embeddings(), torch.arange(END + 1)
    before = embeddings(tokens).detach()
    trainer.write(torch.ones(trainer.layout.total))
    assert tokens[(embeddings(tokens) != before).any(1)].tolist() == [*ROWS, END]


def test_rows_of_the_head_learn_more_slowly_if_its_input_is_large(tmp_path_factory):
    def first_update(gain):
        run = make_run(
            tmp_path_factory.mktemp("run"),
            change_model=lambda model: model.model.norm.weight.data.fill_(gain),
        )
        trainer = with_rows(run).trainer("cpu")
        trainer.run_slice(1)
        return [float(each.abs().max()) for name, each in trained_weights(trainer).items() if "token" in name]

    (embeddings, head), (same, slower) = first_update(1000), first_update(4000)
    assert (same, slower) == pytest.approx((embeddings, head / 4), rel=0.01)


def test_rows_that_the_model_lacks_or_that_are_listed_twice_are_refused(run):
    with pytest.raises(PretrainedError, match="100,000"):
        with_rows(run, [100_000]).trainer("cpu")
    with pytest.raises(PretrainedError, match="listed twice"):
        with_rows(run, [END]).trainer("cpu")
