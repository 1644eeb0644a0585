"""Compares learning rates for what follows pretraining: more of it, or tuning for chat.

    python -m benchmarks.quality.after_pretraining continue TEXT_FILE
    python -m benchmarks.quality.after_pretraining chat TEXT_FILE

One machine trains tiny Llamas with the specs that ``train new`` writes. The text should have a few megabytes.
"""

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any

import transformers
import trio
from msgspec.structs import replace
from safetensors.torch import save_file
from tokenizers import ByteLevelBPETokenizer

from gossamer.node.base.base import spec_based_on
from gossamer.node.base.random_base import spec_with_random_base
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.length import with_warmup_for
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.request import RunRequest
from gossamer.node.runs.lineage import rate_share
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.sample_chats import sample_chats
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import with_learning_rate
from gossamer.training.tokens.run_rules import with_run_rules

VOCABULARY = 512
CONTEXT = 128
CONTINUED_WIDTH = 32
"""A model of this width takes about a minute for the default length."""
CHAT_WIDTHS = (48, 128)
CHAT_PRETRAINING_STEPS = 1000
"""Far below the default length, but enough for Muon to enlarge the weights."""
CHAT_MULTIPLES = (1, 5, 20, 60)
"""Of the rate for published models, which applies because these are not exports."""


def planned(model: Path, data: Path, **options: Any) -> RunSpec:
    request = RunRequest(name="tiny", model=str(model), data=data, **options)
    return plan_run(request, NodeConfig(device="cpu"), lambda _: None).spec


def new_model(text: Path, folder: Path, width: int) -> RunSpec:
    """Write a config and a tokenizer to ``folder``, and plan their pretraining."""
    bpe = ByteLevelBPETokenizer()
    lines = text.read_text(encoding="utf-8").splitlines()[::10]
    bpe.train_from_iterator(lines, VOCABULARY, special_tokens=["<eos>"], show_progress=False)
    transformers.PreTrainedTokenizerFast(tokenizer_object=bpe._tokenizer, eos_token="<eos>").save_pretrained(
        folder
    )
    transformers.LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=width,
        intermediate_size=3 * width,
        num_hidden_layers=2,
        num_attention_heads=2,
        max_position_embeddings=CONTEXT,
        tie_word_embeddings=True,
    ).save_pretrained(folder)
    return planned(folder, text, from_scratch=True)


def trained(spec: RunSpec, base: Path, location: DataLocation, earlier: Trainer | None = None) -> Trainer:
    run = b"%d" % spec.seed
    trainer = Trainer.build(
        spec, location, device="cpu", run=run, pretrained=Pretrained.read(base), folder=base
    )
    if earlier and earlier.reader and trainer.reader:
        trainer.write(earlier.read())
        trainer.reader.resume(earlier.reader.state())
    trainer.run_slice(spec.train.steps)
    return trainer


def at_multiple(spec: RunSpec, multiple: float) -> RunSpec:
    return replace(
        spec, optimizer=with_learning_rate(spec.optimizer, multiple * spec.optimizer.learning_rate)
    )


def compare_continuations(text: Path, folder: Path) -> None:
    draft = new_model(text, folder / "shape", CONTINUED_WIDTH)
    base = folder / "base"
    data = with_run_rules(DataLocation(text, cache=folder / "tokens"), draft)
    for seed in (1, 2):
        spec = trio.run(spec_with_random_base, replace(draft, seed=seed), folder / "shape", base)
        first = trained(spec, base, data)
        print(f"seed {seed}, {spec.train.steps} steps: {first.evaluate():.4f}", flush=True)
        for length in (0.15, 1.0):
            more = with_warmup_for(spec, round(length * spec.train.steps))
            default = rate_share(more.train.steps, spec.train.steps)
            for share in (default, 1.0) if length < 1 else (default,):
                loss = trained(at_multiple(more, share), base, data, first).evaluate()
                print(f"  {length:.0%} more at {share:.2f} of the peak: {loss:.4f}", flush=True)


def compare_chat_rates(text: Path, folder: Path) -> None:
    """A tenth of each file is held out, as with the default of ``data.held_out_bytes``."""
    chats = folder / "chats.jsonl"
    chats.write_text(
        "".join(json.dumps({"messages": each}) + "\n" for each in sample_chats()), encoding="utf-8"
    )
    for width in CHAT_WIDTHS:
        base = folder / f"base-{width}"
        draft = with_warmup_for(new_model(text, folder / "shape", width), CHAT_PRETRAINING_STEPS)
        draft = replace(draft, train=replace(draft.train, batch=2))
        first = trained(
            trio.run(spec_with_random_base, draft, folder / "shape", base), base, DataLocation(text)
        )
        print(f"width {width}, pretrained: text {first.evaluate():.3f}", flush=True)
        weights = {name: tensor.bfloat16() for name, tensor in first.layout.views(first.read()).items()}
        save_file(weights, base / "model.safetensors", {"format": "pt"})
        spec = trio.run(spec_based_on, planned(base, chats, full=True), base)
        for multiple in CHAT_MULTIPLES:
            tuned = trained(at_multiple(spec, multiple), base, DataLocation(chats))
            losses = f"chats {tuned.evaluate():.3f}, text {first.evaluate(tuned.read()):.3f}"
            print(
                f"width {width}, {spec.train.steps} steps at {multiple:.2g} times the usual rate: {losses}",
                flush=True,
            )


def main() -> None:
    comparisons = {"continue": compare_continuations, "chat": compare_chat_rates}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("comparison", choices=comparisons)
    parser.add_argument("text", type=Path)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        comparisons[arguments.comparison](arguments.text, Path(folder))


if __name__ == "__main__":
    main()
