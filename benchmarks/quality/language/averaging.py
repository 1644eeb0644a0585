"""Compare the product of the averaged adapter matrices, which a merge gives, with the average of their products.

    python -m benchmarks.quality.language.averaging [--rank 128] [--members 8] [--steps 8]

One machine trains pythia-70m to the end of its warm-up, where the rate is highest and the adapters are smallest. Each
member then takes the steps of one rotation from there.
"""

import argparse
import math
from collections.abc import Sequence

import torch
from torch import Tensor

from benchmarks.quality.language.job import Job
from benchmarks.quality.worth.__main__ import set_up_trials
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.adapters.lora import ADAPTER


def products(trainer: Trainer, values: Tensor) -> dict[str, Tensor]:
    """Return what the adapters in ``values`` add to each layer, by its path."""
    views, suffix = trainer.layout.views(values), f".lora_A.{ADAPTER}.weight"
    assert trainer.spec.lora is not None
    scale = trainer.spec.lora.alpha / trainer.spec.lora.rank
    return {
        name.removesuffix(suffix): scale * views[name.replace("lora_A", "lora_B")] @ a
        for name, a in views.items()
        if name.endswith(suffix)
    }


def members_after(trainer: Trainer, members: int, steps: int) -> list[Tensor]:
    """Return each member's weights. All start from the trainer's state, and read different data."""
    reader, trainer.reader = trainer.reader, None
    start = trainer.save()
    results = []
    for _ in range(members):
        trainer.reader = None
        trainer.load(start)
        trainer.reader = reader
        trainer.run_slice(steps)
        results.append(trainer.read())
    return results


def compare(trainer: Trainer, members: int, steps: int) -> dict[str, float]:
    """This changes the trainer's base model."""
    start = trainer.read()
    weights = members_after(trainer, members, steps)
    mean = torch.stack(weights).mean(0)
    before, merged = products(trainer, start), products(trainer, mean)
    errors = {path: -product for path, product in merged.items()}
    for values in weights:
        for path, product in products(trainer, values).items():
            errors[path] += product / members
    results = {"loss before": trainer.evaluate(start), "loss with averaged factors": trainer.evaluate(mean)}
    for path, error in errors.items():
        trainer.task.model.get_parameter(f"{path}.base_layer.weight").data += error
    results["loss with averaged products"] = trainer.evaluate(mean)
    change = _norm([merged[path] - before[path] for path in merged])
    return results | {"difference relative to the merge's change": _norm(list(errors.values())) / change}


def _norm(tensors: Sequence[Tensor]) -> float:
    return math.hypot(*(float(each.norm()) for each in tensors))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rank", type=int, default=128)
    parser.add_argument("--members", type=int, default=8)
    parser.add_argument("--steps", type=int, default=8)
    arguments = parser.parse_args()
    set_up_trials()
    job = Job("EleutherAI/pythia-70m", "pl", tokens=500_000)
    trainer = job.trainer(job.adapters(arguments.rank))
    trainer.run_slice(trainer.spec.optimizer.warmup_steps)
    for name, value in compare(trainer, arguments.members, arguments.steps).items():
        print(f"{name}: {value:.4f}")


if __name__ == "__main__":
    main()
