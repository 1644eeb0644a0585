"""Hugging Face tasks: tokenization, packing, held-out data, and end-to-end training in each mode."""

import random
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from msgspec.structs import replace
from safetensors.torch import load_file, save_file
from torch.func import functional_call
from torch.nn import functional

from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.daemon.monitoring.logs import _follow_activity
from gossamer.training.data.batches.corpus import Corpus, DataError
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.evaluation import held_out_accuracy, held_out_loss
from gossamer.training.inner.execution import completed
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.rate_rules import RATE_FACTOR_MAX
from gossamer.training.inner.tasks import Task
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained, PretrainedError
from gossamer.training.models.tuning.tuned_checkpoint import decoder_keys
from gossamer.training.one_byte.directions import direction_words, signs_of
from gossamer.training.one_byte.learner import OneByteLearner, ProbeRun, build_one_byte_task
from gossamer.training.spec.run_spec import RunSpec, SpecError, check_startable, parse_run_spec
from gossamer.training.spec.sections import AdamWSpec
from tests.training.chat.generating import continuation
from tests.training.exports import export_safetensors
from tests.training.inner.language_tasks import chats as chats
from tests.training.inner.language_tasks import merging_spec, merging_task
from tests.training.tiny_models import CHATML, CONTEXT, POSITIONS, save_model, spec_of, tokenizer

RUN = bytes(32)
ROUNDS = 20


def based_spec(pretrained: Pretrained, **keys: object) -> RunSpec:
    parameters = sum(torch.Size(shape).numel() for shape in pretrained.shapes().values())
    keys = {"parameters": parameters} | keys
    return spec_of(files="cd" * 32, files_bytes=len(pretrained.to_bytes()), **keys)


def task_of(directory: Path, data: Path, part: tuple[int, int] | None = None) -> Task:
    pretrained = Pretrained.read(directory)
    return build_one_byte_task(
        based_spec(pretrained),
        DataLocation(data),
        run=RUN,
        peer="peer",
        part=part,
        device="cpu",
        threads=1,
        pretrained=pretrained,
    )


@pytest.fixture
def text(tmp_path: Path) -> Path:
    """A text file that a tiny model can learn."""
    rng = random.Random(0)
    file = tmp_path / "text.txt"
    file.write_text("".join(f"file {rng.randrange(999)} line {rng.randrange(99)}\n" for _ in range(12_000)))
    return file


@pytest.fixture
def task(tmp_path: Path, text: Path) -> Task:
    save_model(tmp_path / "model")
    return task_of(tmp_path / "model", text)


# --- documents and tokens ---------------------------------------------------------------------------------------------


def test_a_batch_of_chosen_sequences_is_the_same_in_every_epoch(task: Task) -> None:
    numbers = np.array([5, 0, 3])
    inputs, targets = task.batch_of(numbers)
    later_inputs, later_targets = task.batch_of(numbers + len(task.sequences))
    assert len(inputs.tokens.unique(dim=0)) == 3
    assert torch.equal(inputs.tokens, later_inputs.tokens)
    assert torch.equal(targets, later_targets)


def test_targets_are_the_inputs_shifted_by_one_token(task: Task, text: Path) -> None:
    inputs, targets = task.batch(3)
    assert inputs.tokens.shape == inputs.positions.shape == targets.shape == (4, CONTEXT)
    follows = targets[:, :-1] != IGNORE_INDEX
    assert follows.float().mean() > 0.8
    assert torch.equal(inputs.tokens[:, 1:][follows], targets[:, :-1][follows])
    assert torch.equal(task.batch(3)[0].tokens, inputs.tokens)
    assert task.batch_tokens == targets.numel()
    assert tokenizer().decode(inputs.tokens[0].tolist()) in text.read_text()
    assert task.unit == "token"
    assert "1 file" in task.summary


def test_held_out_text_matches_the_byte_level_corpus(task: Task, text: Path) -> None:
    held_out = Corpus.load("text", text).limit_held_out(4096)
    assert task.held_out_bytes == len(held_out.held_out)
    assert task.held_out_digest == held_out.held_out_digest
    whole, half, least = (
        sum(len(inputs.tokens) for inputs, _ in task.held_out(bytes_max))
        for bytes_max in (None, task.held_out_bytes // 2, 1)
    )
    assert abs(half / whole - 0.5) < 0.1
    assert least == 1


def test_sample_returns_the_requested_number_of_bytes(task: Task) -> None:
    weights = {name: parameter.detach() for name, parameter in task.model.named_parameters()}
    sample = partial(continuation, spec_of(), task, weights)
    written = sample("file 3", 50, 0.8)
    assert written == sample("file 3", 50, 0.8) != sample("file 3", 50, 0.0)
    # Bytes that are no character become one replacement character.
    for text, count in ((written, 50), (sample("", 3 * POSITIONS, 0.0), 3 * POSITIONS)):
        assert count <= len(text.encode()) <= count + 2


def test_a_tokenizer_of_another_model_is_refused(tmp_path: Path, text: Path) -> None:
    save_model(tmp_path / "model")
    larger = tokenizer()
    larger.add_tokens([f"more-{number}" for number in range(100)])
    larger.save(str(tmp_path / "model" / "tokenizer.json"))
    with pytest.raises(PretrainedError, match="token ids up to 399"):
        task_of(tmp_path / "model", text)


def test_missing_data_path_is_rejected(tmp_path: Path) -> None:
    save_model(tmp_path / "model")
    with pytest.raises(DataError, match="no path"):
        build_one_byte_task(
            based_spec(Pretrained.read(tmp_path / "model")),
            DataLocation(None),
            run=RUN,
            peer="peer",
            part=None,
            device="cpu",
            threads=1,
            pretrained=Pretrained.read(tmp_path / "model"),
        )


# --- the spec ---------------------------------------------------------------------------------------------------------


def test_spec_without_model_hashes_is_not_startable(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="which Hugging Face model") as caught:
        check_startable(spec_of())
    assert "--base DIRECTORY" in caught.value.fix
    save_model(tmp_path)
    check_startable(based_spec(Pretrained.read(tmp_path)))


@pytest.mark.parametrize(
    ("toml", "expected"),
    [
        ('name = "x"\ninit = "per-peer"\n[model]\nkind = "huggingface"\n', "shared"),
        (
            'name = "x"\ninit = "shared"\n[model]\nkind = "huggingface"\nparameters = 3\n[one_byte]\n',
            "files_bytes",
        ),
        (
            'name = "x"\ninit = "shared"\n[model]\nkind = "huggingface"\n[one_byte]\nbase = "'
            + "ab" * 32
            + '"\n',
            "one_byte.base",
        ),
        (
            'name = "x"\ninit = "shared"\n[model]\nkind = "huggingface"\ncontext = 65536\n'
            "[train]\nbatch = 65536\n[one_byte]\n",
            "tokens",
        ),
    ],
)
def test_invalid_huggingface_specs_are_rejected(toml: str, expected: str) -> None:
    with pytest.raises(SpecError, match=expected):
        parse_run_spec(toml)


# --- the model --------------------------------------------------------------------------------------------------------


def test_loss_covers_only_answers(tmp_path: Path, chats: Path) -> None:
    save_model(tmp_path / "model", chat=CHATML)
    task = merging_task(tmp_path / "model", chats, source="jsonl")
    inputs, targets = completed(task.batch(0), task.model, task.device)
    learned = tokenizer_of(tmp_path / "model").decode(targets.tolist(), skip_special_tokens=False)
    answers = [answer.strip() for answer in learned.split("<|im_end|>")]
    assert answers.pop() == ""
    assert set(answers) <= {f"line {digit}" for digit in range(10)}
    assert len(targets) == len(inputs.logit_indices) < inputs.tokens.numel()
    weights = {name: parameter.detach() for name, parameter in task.model.named_parameters()}
    batches = [completed(each, task.model, task.device) for each in task.held_out(None)]
    logits = torch.cat([functional_call(task.model, weights, (inputs,)) for inputs, _ in batches])
    measured = torch.cat([targets for _, targets in batches])
    assert held_out_loss(task, weights, None) == pytest.approx(
        functional.cross_entropy(logits, measured).item()
    )
    assert held_out_accuracy(task, weights) == pytest.approx(
        (logits.argmax(-1) == measured).float().mean().item()
    )


def tokenizer_of(directory: Path) -> transformers.PreTrainedTokenizerFast:
    return transformers.AutoTokenizer.from_pretrained(directory, local_files_only=True)


def test_model_without_chat_template_uses_the_fallback(tmp_path: Path, chats: Path) -> None:
    save_model(tmp_path / "model")
    task = merging_task(tmp_path / "model", chats, source="jsonl")
    assert isinstance(task, LanguageTask)
    assert task.has_plain_template
    assert "no chat template" in task.summary


# --- training ---------------------------------------------------------------------------------------------------------


def test_rate_can_follow_the_magnitude_of_the_base_weights(tmp_path: Path, text: Path) -> None:
    directory = tmp_path / "model"
    save_model(directory, "llama")
    file = directory / "model.safetensors"
    weights = {name: values.sign() for name, values in load_file(file).items()}
    save_file(weights, file, metadata={"format": "pt"})
    plain = merging_spec(Pretrained.read(directory), "text", "[model.lora]")
    plain = replace(plain, optimizer=AdamWSpec(learning_rate=0.02, warmup_steps=0))
    moved = []
    for spec in (plain, replace(plain, optimizer=replace(plain.optimizer, scale_with_weights=True))):
        task = merging_task(directory, text, lora="[model.lora]")
        trainer = Trainer(spec, task, run=RUN, peer="peer")
        trainer.swarm_gain = 1.0 if spec is plain else 2.0  # The limit covers the swarm's factor too.
        before = trainer.read()
        trainer.run_slice(1)
        moved.append((trainer.read() - before).norm().item())
    assert moved[1] / moved[0] == pytest.approx(RATE_FACTOR_MAX, rel=0.01)


@pytest.mark.sweep(every=2)
@pytest.mark.parametrize("kind", ["gpt2", "llama"])
@pytest.mark.parametrize("lora", ["", "[model.lora]\nrank = 8", "[model.lora]\nrank = 8\nfreeze_a = true"])
def test_training_lowers_the_loss_and_keeps_frozen_weights(
    tmp_path: Path, text: Path, kind: str, lora: str
) -> None:
    directory = tmp_path / "model"
    save_model(directory, kind, max_shard_size="20KB", dtype=torch.bfloat16)
    task = merging_task(directory, text, lora=lora)
    frozen = {name: each.clone() for name, each in task.model.named_parameters() if not each.requires_grad}
    spec = merging_spec(Pretrained.read(directory), "text", lora)
    trainer = Trainer(spec, task, run=RUN, peer="peer")
    before = trainer.evaluate()
    trainer.run_slice(40)
    assert trainer.evaluate() < before - (0.05 if lora else 0.5)
    assert bool(frozen) == bool(lora)
    parameters = dict(task.model.named_parameters())
    assert all(torch.equal(parameters[name], each) for name, each in frozen.items())
    assert {name for name in frozen if "lora_A" in name} == {
        name for name in parameters if "lora_A" in name and "freeze_a" in lora
    }


@pytest.mark.parametrize("kind", ["gpt2", "llama"])
def test_probe_perturbs_every_parameter(tmp_path: Path, text: Path, kind: str) -> None:
    """Per-layer perturbation depends on how transformers calls its layers, so check it against perturbing all
    at once.
    """
    directory = tmp_path / "model"
    save_model(directory, kind)
    pretrained = Pretrained.read(directory)
    task = task_of(directory, text)
    learner = OneByteLearner(based_spec(pretrained), task, run=RUN, base=pretrained.read_weights(directory))
    inputs, targets = task.batch(0)
    epsilon, key = 1e-2, learner._key(b"a" * 16, 0)
    words = direction_words([key], 0, learner.state.grid.words, torch.device("cpu"))
    signs = learner.state.grid.views(signs_of(words)[0].float())

    def loss_at(step: float) -> float:
        moved = {name: tensor + step * signs[name] for name, tensor in learner.weights().items()}
        logits = functional_call(task.model, moved, (inputs,))
        return functional.cross_entropy(logits.flatten(0, -2), targets.flatten()).item()

    def loss() -> torch.Tensor:
        return functional.cross_entropy(task.model(inputs).flatten(0, -2), targets.flatten())

    with torch.no_grad():
        expected = (loss_at(epsilon) - loss_at(-epsilon)) / (2 * epsilon)
    assert learner._prober.slope(loss, key, epsilon) == pytest.approx(expected, abs=1e-4)
    assert abs(expected) > 1e-2


@pytest.mark.sweep(every=2)
@pytest.mark.parametrize("kind", ["gpt2", "llama"])
def test_probes_train_in_any_order_and_the_export_loads(tmp_path: Path, text: Path, kind: str) -> None:
    directory = tmp_path / "model"
    save_model(directory, kind)
    pretrained = Pretrained.read(directory)
    spec = based_spec(pretrained)
    learners = [
        OneByteLearner(
            spec, task_of(directory, text, part=(number, 2)), run=RUN, base=pretrained.read_weights(directory)
        )
        for number in (1, 2)
    ]
    rng = random.Random(0)
    before = learners[0].evaluate()
    for number in range(ROUNDS):
        first = 4 * number
        runs = [
            ProbeRun(log, first, first, learner.probe(log, first).probes)
            for log, learner in zip((b"a" * 16, b"b" * 16), learners, strict=True)
        ]
        for learner in learners:
            learner.apply(rng.sample(runs, len(runs)))
    assert learners[0].digest() == learners[1].digest()
    assert learners[0].evaluate() < before - 0.02

    exported = tmp_path / "exported"
    exported.mkdir()
    (exported / "model.safetensors").write_bytes(export_safetensors(learners[0].weights(), spec, metadata={}))
    task = learners[0].task
    assert isinstance(task, LanguageTask)
    for name, data in task.pretrained.files().items():
        (exported / name).write_bytes(data)
    loaded = transformers.AutoModelForCausalLM.from_pretrained(exported, local_files_only=True)
    inputs, _ = task.batch(0)
    with torch.no_grad():
        shown = loaded(input_ids=inputs.tokens, position_ids=inputs.positions)
        assert torch.equal(shown.logits, task.model(inputs))
    assert tokenizer_of(exported)("file 3")["input_ids"]
    again = Pretrained.read(exported)
    assert again.to_bytes() == pretrained.to_bytes()
    assert all(
        torch.equal(tensor, learners[1].weights()[name])
        for name, tensor in again.read_weights(exported).items()
    )


def test_scaling_the_rate_is_not_shown_as_an_activity(tmp_path: Path, text: Path, log_entries) -> None:
    save_model(tmp_path / "model", "llama")
    spec = merging_spec(Pretrained.read(tmp_path / "model"), "text", "[model.lora]")
    spec = replace(spec, optimizer=replace(spec.optimizer, scale_with_weights=True))
    task = merging_task(tmp_path / "model", text, lora="[model.lora]")
    assert decoder_keys(task) is None
    Trainer(spec, task, run=RUN, peer="peer")
    (entry,) = [entry for entry in log_entries if "rate" in entry]
    ACTIVITY.set("timing a few training steps")
    _follow_activity(None, "info", entry)
    assert ACTIVITY.text == "timing a few training steps"
