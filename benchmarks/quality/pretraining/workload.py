"""A tiny Llama and the code that it reads. Nothing here depends on Gossamer's defaults."""

import importlib.metadata
import json
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import msgspec
import torch
import transformers
from tokenizers import ByteLevelBPETokenizer

from benchmarks.quality.pretraining.fast_llama import use_fast_llama
from benchmarks.quality.worth.workloads import CPU, WorthTrainer
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec

FOLDER = Path(tempfile.gettempdir()) / "gossamer-pretraining-benchmark"
VOCABULARY = 512
CONTEXT = 64
LAYERS = 2
HEAD_SIZE = 16
HELD_OUT_BYTES = 128 << 10
DOCUMENT_CHARACTERS = 4000
TEXT_CHARACTERS = 14_000_000
"""Enough that no run from scratch reads a token twice."""


@dataclass(frozen=True, slots=True)
class Code:
    """The source of one release of a package, which is the same on every machine."""

    package: str
    version: str

    def documents(self) -> list[str]:
        found = importlib.metadata.distribution(self.package)
        if found.version != self.version:
            sys.exit(f"this benchmark trains on one release: pip install {self.package}=={self.version}")
        files = [file for file in found.files or () if file.suffix == ".py" and "tests" not in file.parts]
        text = "".join(file.read_text() for file in sorted(files, key=str))
        starts = range(0, min(len(text), TEXT_CHARACTERS), DOCUMENT_CHARACTERS)
        return [text[at : at + DOCUMENT_CHARACTERS] for at in starts]

    def file(self) -> Path:
        file = FOLDER / f"{self.package}-{self.version}.jsonl"
        if not file.exists():
            FOLDER.mkdir(exist_ok=True)
            lines = "".join(json.dumps({"text": text}) + "\n" for text in self.documents())
            file.write_text(lines, encoding="utf-8")
        return file


SYMPY = Code("sympy", "1.14.0")


@dataclass(frozen=True, slots=True)
class Llama:
    width: int

    @property
    def parameters(self) -> int:
        return (VOCABULARY + 2 * LAYERS + 1) * self.width + 13 * LAYERS * self.width**2

    def folder(self) -> Path:
        """Return a folder with the model's config and tokenizer."""
        folder = FOLDER / f"llama-{self.width}"
        if not (folder / "config.json").exists():
            _write_model(folder, self.width)
        return folder


TINY = Llama(32)


def _write_model(folder: Path, width: int) -> None:
    bpe = ByteLevelBPETokenizer()
    bpe.train_from_iterator(
        SYMPY.documents()[::32], VOCABULARY, special_tokens=["<eos>"], show_progress=False
    )
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=bpe._tokenizer, eos_token="<eos>")
    tokenizer.save_pretrained(folder)
    transformers.LlamaConfig(
        architectures=["LlamaForCausalLM"],
        vocab_size=VOCABULARY,
        hidden_size=width,
        intermediate_size=3 * width,
        num_hidden_layers=LAYERS,
        num_attention_heads=width // HEAD_SIZE,
        max_position_embeddings=CONTEXT,
        tie_word_embeddings=True,
        bos_token_id=None,
        eos_token_id=0,
    ).save_pretrained(folder)


def trainer_of(spec: RunSpec, peer: str = "") -> WorthTrainer:
    """Return the production trainer, with random weights that the seed determines."""
    assert isinstance(spec.model, HuggingFaceSpec)
    model = HuggingFaceSpec(
        context=spec.model.context, files="0" * 64, files_bytes=1, parameters=TINY.parameters
    )
    pretrained, seed = Pretrained.read(TINY.folder()), b"%d" % spec.seed
    data = DataLocation(SYMPY.file(), cache=FOLDER / "tokens")
    torch.manual_seed(spec.seed)
    task = LanguageTask(
        msgspec.structs.replace(spec, model=model), pretrained, data, part=None, seed=seed, device=CPU
    )
    use_fast_llama(task.model)
    trainer = WorthTrainer(spec, task, run=seed, peer=peer)
    trainer.evaluated_bytes = HELD_OUT_BYTES
    return trainer
