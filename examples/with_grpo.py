"""GRPO across homes: TRL's GRPOTrainer teaches a model to solve math problems, with LoRA. It needs trl and peft.

    GOSSAMER_WAIT_FOR=2 python examples/with_grpo.py      # start a run and print its invite
    python examples/with_grpo.py 'gossamer:join/1/...'    # join it from another machine

The data needs the columns `question` and `answer`. Every field of GRPOConfig is an option too, as in `--max_steps 100`.
"""

import re

from datasets import load_dataset
from peft import LoraConfig
from transformers import HfArgumentParser
from transformers.utils import is_torch_bf16_gpu_available
from trl import GRPOConfig, GRPOTrainer

from gossamer.transformers import SwarmCallback


def last_number(text: str) -> float | None:
    numbers = re.findall(r"-?\d+(?:\.\d+)?", text.replace(",", ""))
    return float(numbers[-1]) if numbers else None


def correct(completions: list[list[dict[str, str]]], answer: list[str], **_: object) -> list[float]:
    """Reward a completion that ends with the same number as the answer."""
    given = [last_number(completion[-1]["content"]) for completion in completions]
    return [
        float(number is not None and number == last_number(str(expected)))
        for number, expected in zip(given, answer, strict=True)
    ]


parser = HfArgumentParser(GRPOConfig, description=__doc__)
parser.add_argument("where", nargs="?", default="grpo", help="an invite, or a name for a run")
parser.add_argument("--model", default="Qwen/Qwen2.5-0.5B-Instruct", help="a model on the Hub, or a folder")
parser.add_argument("--data", default="openai/gsm8k:main", help="NAME[:CONFIG] on the Hub, or a folder")
parser.set_defaults(
    output_dir="grpo",
    max_steps=200,
    learning_rate=1e-5,
    gradient_accumulation_steps=4,  # A step has 4 prompts with 8 rollouts each.
    logging_steps=1,
    bf16=is_torch_bf16_gpu_available(),
)
config, options = parser.parse_args_into_dataclasses()

data = load_dataset(*options.data.split(":"), split="train")
trainer = GRPOTrainer(
    options.model,
    reward_funcs=correct,
    args=config,
    train_dataset=data.map(lambda row: {"prompt": [{"role": "user", "content": row["question"]}]}),
    peft_config=LoraConfig(r=8, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"),
    callbacks=[SwarmCallback(options.where)],
)
trainer.train()
trainer.save_model()
