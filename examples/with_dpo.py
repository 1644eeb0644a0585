"""DPO across homes: TRL's DPOTrainer teaches a model which answers to prefer, with LoRA. It needs trl and peft.

    GOSSAMER_WAIT_FOR=2 python examples/with_dpo.py      # start a run and print its invite
    python examples/with_dpo.py 'gossamer:join/1/...'    # join it from another machine

The data needs the columns `chosen` and `rejected`. Every field of DPOConfig is an option too, as in `--max_steps 100`.
"""

from datasets import load_dataset
from peft import LoraConfig
from transformers import HfArgumentParser
from transformers.utils import is_torch_bf16_gpu_available
from trl import DPOConfig, DPOTrainer

from gossamer.transformers import SwarmCallback

parser = HfArgumentParser(DPOConfig, description=__doc__)
parser.add_argument("where", nargs="?", default="dpo", help="an invite, or a name for a run")
parser.add_argument("--model", default="Qwen/Qwen2.5-0.5B-Instruct", help="a model on the Hub, or a folder")
parser.add_argument(
    "--data", default="trl-lib/ultrafeedback_binarized", help="NAME[:CONFIG] on the Hub, or a folder"
)
parser.set_defaults(
    output_dir="dpo",
    max_steps=500,
    learning_rate=1e-5,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=8,
    bf16=is_torch_bf16_gpu_available(),
)
config, options = parser.parse_args_into_dataclasses()

# The reference model is the base model without the adapter, so it is the same for all members and never changes.
trainer = DPOTrainer(
    options.model,
    args=config,
    train_dataset=load_dataset(*options.data.split(":"), split="train"),
    peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"),
    callbacks=[SwarmCallback(options.where)],
)
trainer.train()
trainer.save_model()
