"""The teaching plan for Qwen3-8B, without its files."""

import random

from gossamer.training.spec.adapter_pretraining import AdapterPretraining
from gossamer.training.spec.defaults import fine_tuning_run
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec

IDS = tuple(random.Random(0).sample(range(262_144), 40_000))
QWEN3_8B = AdapterPretraining(
    width=4096, values_per_rank=2_727_936, values_per_row=8192, frequent_ids=IDS, for_gpus=True
)


def planned(rules, tokens):
    model = HuggingFaceSpec(lora=LoraSpec(), context=2048)
    draft = fine_tuning_run("a", model=model, source="text", parameters=1, accelerated=True)
    return rules.sized(rules.applied_to(draft), tokens)
