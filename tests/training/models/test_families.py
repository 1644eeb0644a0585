"""Every model family in docs/MODELS.md goes through inspection, training, the packing probe and both exports."""

from pathlib import Path
from typing import Any

import pytest
import torch
import trio
from safetensors.torch import load_file, save_file

from gossamer.node.base.base import spec_based_on
from gossamer.node.base.inspection import inspect_model
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.tasks import build_task
from gossamer.training.inner.trainer import Trainer
from gossamer.training.inner.workload import workload_of
from gossamer.training.models.adapters import lora
from gossamer.training.models.definition import towers
from gossamer.training.models.forward.packed_inputs import PackedInputs, packs_documents
from gossamer.training.models.loading.pretrained_weights import typical_matrix
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.templates.chat_templates import ChatTemplate
from gossamer.training.models.tuning.tuned_checkpoint import decoder_keys
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.publish.model_card import ModelCard
from gossamer.training.publish.model_folder import write_model
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import AdamWSpec, TextDataSpec, TrainSpec
from tests.training.families import FAMILIES

MANUAL = Path(__file__).parents[3] / "docs" / "MODELS.md"
CARD = ModelCard(run="families", run_id="ab12", data="examples", tokens=1)
DOCUMENTS = [torch.arange(10, 17), torch.arange(40, 43), torch.arange(70, 76)]
TOKENS = torch.cat(DOCUMENTS)[None]


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> DataLocation:
    """Short texts, several to a sequence. With structured data, each export would start a template process."""
    folder = tmp_path_factory.mktemp("data")
    for n in range(100):
        (folder / f"{n}.txt").write_text(f"file {n} line {7 * n}")
    return DataLocation(folder, cache=tmp_path_factory.mktemp("tokens"))


def trained(base: Path, data: DataLocation, *, adapters: bool) -> Trainer:
    """Set up a run as ``train new`` and ``run`` do, and take two steps."""
    info = trio.run(inspect_model, base)
    draft = RunSpec(
        name="families",
        init="shared",
        model=info.spec(lora=adapters, context=32),
        data=TextDataSpec(),
        train=TrainSpec(batch=2),
        optimizer=AdamWSpec(learning_rate=0.01, warmup_steps=0),
    )
    spec = trio.run(spec_based_on, draft, base)
    cpu = torch.device("cpu")
    task = build_task(
        spec,
        data,
        part=None,
        seed=b"s",
        generator=torch.Generator(),
        device=cpu,
        pretrained=info.pretrained,
        folder=base,
    )
    plan = MemoryPlan("fp32", autocast=None, rows=2, checkpoint_activations=True)
    trainer = Trainer(spec, task, plan, run=bytes(32), peer="p")
    trainer.run_slice(2)
    if adapters:
        assert workload_of(spec, info.pretrained.config).trained == trainer.layout.total
    return trainer


def exported(trainer: Trainer, folder: Path, *, merged: bool) -> Path:
    """Export in fp32. By default, dequantized weights would be rounded to bf16 after merging."""
    weights = trainer.layout.views(trainer.read())
    return write_model(folder, trainer.task, weights, merged=merged, card=CARD, dtype=torch.float32).folder


def assert_same(logits: torch.Tensor, expected: torch.Tensor) -> None:
    torch.testing.assert_close(logits, expected, atol=2e-4, rtol=2e-4)


def assert_documents_are_isolated(model: Any) -> None:
    alone = torch.cat([model(document[None])[0] for document in DOCUMENTS])
    packed = PackedInputs(TOKENS, torch.cat([torch.arange(len(document)) for document in DOCUMENTS])[None])
    assert_same(model(packed)[0], alone)


def assert_only_the_decoder_changed(base: Path, tuned: Path) -> None:
    before, after = (load_file(folder / "model.safetensors") for folder in (base, tuned))
    changed = {name for name in before if not torch.equal(before[name], after[name])}
    assert before.keys() == after.keys()
    assert changed
    assert not [name for name in changed if any(word in name for word in ("vis", "audio", "modal", "mtp"))]


def documented() -> dict[str, list[str]]:
    section = MANUAL.read_text().split("## Model families")[1]
    table = section[section.index("| Family |") :].split("\n\n")[0]
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()[2:]]
    return {row[0]: row[1:] for row in rows}


def test_manual_lists_the_tested_families() -> None:
    assert list(documented()) == list(FAMILIES)


@pytest.mark.sweep
@pytest.mark.parametrize("name", FAMILIES)
def test_family_trains_adapters_and_exports(tmp_path: Path, data: DataLocation, name: str) -> None:
    import peft  # Imported here because it takes seconds, which test collection should not pay.

    family, base = FAMILIES[name], tmp_path / "base"
    family.save(base)
    trainer = trained(base, data, adapters=True)
    model = trainer.task.model
    idle = [key for key, value in model.named_parameters() if "lora_B" in key and not value.any()]
    assert not [key for key in idle if ".dt_proj." not in key], "Mamba 1 bypasses only that layer's adapter"

    with torch.no_grad():
        assert_documents_are_isolated(model)
        expected, plain = model(TOKENS), family.load(base)
        assert (plain(TOKENS).logits - expected).abs().max() > 0.05
        adapted = peft.PeftModel.from_pretrained(plain, exported(trainer, tmp_path / "adapter", merged=False))
        assert_same(adapted(TOKENS).logits, expected)
        merged = exported(trainer, tmp_path / "merged", merged=True)
        assert_same(family.load(merged)(TOKENS).logits, expected)
    if not family.quantization:
        assert_only_the_decoder_changed(base, merged)

    row = [
        f"`{type(model).__name__}`",
        ("Text decoder" if towers.is_multimodal(model) else "Yes")
        + (", except routed experts" if lora.has_fused_experts(model) else ""),
        "Packed" if packs_documents(model) else "Separate",
    ]
    assert documented()[name] == row


@pytest.mark.sweep
@pytest.mark.parametrize("name", ["Qwen3", "Qwen3 MoE", "Gemma 3", "Gemma 4", "GLM-4.5", "Phi-3.5 MoE"])
def test_full_fine_tuning_exports(tmp_path: Path, data: DataLocation, name: str) -> None:
    """These cover tied weights, one tensor per expert, renamed tensors, towers and buffers."""
    family, base = FAMILIES[name], tmp_path / "base"
    family.save(base)
    trainer = trained(base, data, adapters=False)
    tuned = exported(trainer, tmp_path / "tuned", merged=False)
    with torch.no_grad():
        assert_same(family.load(tuned)(TOKENS).logits, trainer.task.model(TOKENS))
    assert_only_the_decoder_changed(base, tuned)


@pytest.mark.parametrize("name", ["Gemma 3", "Gemma 4", "Qwen3.5 MoE", "Mistral 3 in FP8"])
def test_learning_rate_ignores_the_towers(tmp_path: Path, name: str) -> None:
    FAMILIES[name].save(tmp_path)
    pretrained, files = Pretrained.read(tmp_path), [tmp_path / "model.safetensors"]
    spec = RunSpec(name="towers", init="shared", model=HuggingFaceSpec(context=32))
    template = ChatTemplate.of({}, end=None)
    keys = decoder_keys(TunedModel(spec, pretrained, template, device=torch.device("meta"), folder=tmp_path))
    tensors = load_file(files[0])
    matrices = {key for key, tensor in tensors.items() if tensor.dim() == 2 and key.endswith(".weight")}
    decoder = {key for key in matrices if "language_model" in key or key.startswith("lm_head")}
    unused = {"model.language_model.layers.3.self_attn.k_proj.weight"} if name == "Gemma 4" else set()
    assert keys & matrices == decoder - unused
    before = typical_matrix(files, keys), typical_matrix(files)
    save_file(
        {
            key: tensor * 1e-3 if key in matrices - decoder else tensor.clone()
            for key, tensor in tensors.items()
        },
        tmp_path / "other.safetensors",
    )
    assert typical_matrix([tmp_path / "other.safetensors"], keys) == before[0]
    assert typical_matrix([tmp_path / "other.safetensors"]) != before[1]
