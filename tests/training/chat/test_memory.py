"""A model that is too large for memory is streamed for chatting."""

import json
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch

from benchmarks.memory.cards import card as gpu
from benchmarks.memory.models import MODELS
from gossamer.node.home.config import NodeConfig
from gossamer.node.model import chat_models, frozen_base
from gossamer.node.model.chat_request import Chat, Message
from gossamer.training.chat.decoding import Decoder, with_weights
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.streaming.layer_stream import Streaming
from gossamer.training.models.streaming.loading import FrozenBase
from gossamer.training.publish.model_card import ModelCard
from gossamer.training.publish.model_folder import write_model
from tests.devices.runs import relative_error
from tests.training.chat.generating import logits_after
from tests.training.streamed_runs import gradient_of, make_run, with_layers
from tests.training.tiny_models import CHATML

TIGHT = 250_000


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Its base has 120,000 parameters."""
    run = make_run(tmp_path_factory.mktemp("run"), with_layers("Llama 3", num_hidden_layers=16), "q_proj")
    (run.base / "chat_template.jinja").write_text(CHATML)
    return run


def cpu_with(memory, *, fast_bf16=False):
    return DeviceCapabilities("cpu", memory, fast_bf16=fast_bf16)


def chosen_on(machine, pretrained, folder=None, dtype=None, broken=None):
    with patch.multiple(
        frozen_base, detect_capabilities=lambda _: machine, works_on=lambda name, _: name != broken
    ):
        return frozen_base.frozen_base_on(torch.device(machine.device), pretrained, folder, dtype)


def test_the_choice_follows_the_free_memory(run):
    def choose(machine):
        return chosen_on(machine, Pretrained.read(run.base), run.base)

    assert choose(cpu_with(1 << 20)) == FrozenBase("fp32")
    assert choose(cpu_with(400_000)) == FrozenBase("bf16")
    assert choose(cpu_with(TIGHT, fast_bf16=True)) == FrozenBase("bf16", Streaming("disk", 10))
    assert choose(cpu_with(TIGHT)) == FrozenBase("fp32", Streaming("disk", 1))
    with pytest.raises(FitError, match="does not fit in the memory of cpu"):
        choose(cpu_with(50_000))


def described(config):
    return SimpleNamespace(config=json.dumps(config), weights_in=lambda _: [])


T4 = replace(gpu(15), fast_bf16=False, fast_fp16=True)
GEMMA = {"model_type": "gemma3_text", "architectures": ["Gemma3ForCausalLM"], "num_hidden_layers": 44}


@pytest.mark.parametrize(
    ("config", "machine", "trained", "dtype", "source"),
    [
        (MODELS["Qwen3-8B"], gpu(24), None, "bf16", None),
        (MODELS["Qwen3-8B"], gpu(24), "nf4", "nf4", None),
        (MODELS["Qwen3-8B"], gpu(12), None, "int8", None),
        (MODELS["Qwen3-8B"], replace(gpu(12), fast_integers=False), None, "nf4", None),
        (MODELS["Qwen3-8B"], gpu(12), "bf16", "bf16", "ram"),
        (MODELS["Qwen3-8B"], gpu(7), None, "nf4", "ram"),
        (MODELS["Qwen3-8B"], replace(gpu(7), host_memory=1 << 30), None, "bf16", "disk"),
        (MODELS["Qwen3-4B"], T4, None, "fp16", None),
        (GEMMA, T4, None, "bf16", None),
    ],
)
def test_a_gpu_chats_in_the_formats_of_training(config, machine, trained, dtype, source):
    frozen = chosen_on(machine, described(config), dtype=trained)
    assert (frozen.dtype, frozen.streaming and frozen.streaming.source) == (dtype, source)


@pytest.mark.parametrize("trained", [None, "int8"])
def test_a_format_that_fails_its_self_test_is_replaced(trained):
    assert chosen_on(gpu(12), described(MODELS["Qwen3-8B"]), dtype=trained, broken="int8") == FrozenBase(
        "nf4"
    )


def test_exported_adapters_answer_the_same_on_a_streamed_base(run, tmp_path, monkeypatch, log_entries):
    trainer = run.trainer("cpu")
    gradient_of(trainer)
    card = ModelCard(run="chat", run_id="ab12", data="text", tokens=1)
    write_model(tmp_path, trainer.task, trainer.layout.views(trainer.read()), merged=False, card=card)
    answers = []
    for memory in (1 << 30, TIGHT):
        monkeypatch.setattr(frozen_base, "detect_capabilities", lambda _, memory=memory: cpu_with(memory))
        model, parts = chat_models.load_named(str(tmp_path), None, NodeConfig(device="cpu")), []
        model.answer(
            Chat(messages=(Message(role="user", content="file"),), temperature=0, max_tokens=6), parts.append
        )
        model.close()
        answers.append("".join(part.text for part in parts))
    assert answers[0] == answers[1] != ""
    assert len([entry for entry in log_entries if "will be slow" in entry["event"]]) == 1


def test_exported_adapters_answer_on_a_base_in_4_bits(run, tmp_path):
    trainer = run.trainer("cpu", base_dtype="nf4")
    gradient_of(trainer)
    weights = trainer.layout.views(trainer.read())
    card = ModelCard(run="chat", run_id="ab12", data="text", tokens=1)
    write_model(tmp_path, trainer.task, weights, merged=False, card=card)
    model = chat_models.load_named(str(tmp_path), None, NodeConfig(device="cpu", base_precision="4bit"))
    model.close()
    expected = logits_after(Decoder(with_weights(trainer.task.model, weights)), [5, 6, 7])
    assert relative_error(logits_after(model.decoders[model.which], [5, 6, 7]), expected) < 0.05
