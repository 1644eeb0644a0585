"""TRL's side of ``benchmarks.throughput.rival``, with the fastest settings that need no compiler or further package.

It uses fused AdamW and SDPA, has no dropout, checkpoints activations only if the node does in every layer, and neither
logs nor saves. Its data is tokenized and packed beforehand, and its C allocator is tuned as a node's is.
"""

import tomllib
from typing import Any

import datasets
import msgspec
import peft
import torch
import transformers
import trl

from benchmarks.throughput.rival_job import WARM_UP_STEPS, Job
from gossamer.node.heap import keep_freed_memory

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}


class Stopwatch(transformers.TrainerCallback):
    def __init__(self, job: Job) -> None:
        self.times_s: list[float] = []
        self._job = job

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step in (WARM_UP_STEPS, args.max_steps):
            self.times_s.append(self._job.now_s())


def settings(job: Job, spec: dict[str, Any]) -> Any:
    return trl.SFTConfig(
        output_dir=job.folder,
        use_cpu=job.device == "cpu",
        max_steps=WARM_UP_STEPS + job.steps,
        per_device_train_batch_size=job.plan["rows"],
        gradient_accumulation_steps=spec["train"]["batch"] // job.plan["rows"],
        gradient_checkpointing=job.plan["checkpoint_activations"],
        bf16=job.plan["autocast"] == "bf16",
        fp16=job.plan["autocast"] == "fp16",
        optim="adamw_torch_fused",
        learning_rate=spec["optimizer"]["learning_rate"],
        max_grad_norm=spec["optimizer"]["clip_norm"],
        packing=True,
        max_length=spec["model"]["context"],
        dataset_kwargs={"skip_prepare_dataset": True},
        train_sampling_strategy="sequential",
        logging_first_step=True,
        logging_steps=1 << 30,
        logging_nan_inf_filter=False,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )


def main(job: Job) -> None:
    keep_freed_memory()
    spec, stopwatch = tomllib.loads(job.spec), Stopwatch(job)
    model = transformers.AutoModelForCausalLM.from_pretrained(job.base, dtype=DTYPES[job.plan["base_dtype"]])
    for module in model.modules():
        if isinstance(module, torch.nn.Dropout):
            module.p = 0.0
    lora = spec["model"]["lora"]
    trainer = trl.SFTTrainer(
        model,
        settings(job, spec),
        train_dataset=datasets.Dataset.from_list(msgspec.to_builtins(job.rows)),
        peft_config=peft.LoraConfig(
            r=lora["rank"], lora_alpha=lora["alpha"], target_modules=lora["target_modules"]
        ),
        callbacks=[stopwatch],
    )
    trainer.train()
    job.report(stopwatch.times_s[1] - stopwatch.times_s[0], trainer.state.log_history[0]["loss"])


if __name__ == "__main__":
    main(Job.of_this_process())
