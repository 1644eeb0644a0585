"""Compare the held-out losses of one machine with the default LoRA optimizer, and with the AdamW of public runs.

python -m benchmarks.quality.adapters [--models smollm2 distilgpt2] [--seed 1]
"""

import argparse

import torch

from benchmarks.quality.adapters.workloads import DISTILGPT2, SMOLLM2, final_loss, spec_of
from benchmarks.quality.worth.workloads import Workload
from gossamer.training.spec.defaults import for_strangers

WORKLOADS = {workload.name: workload for workload in (SMOLLM2, DISTILGPT2)}


def compare(workload: Workload, seed: int) -> None:
    default = spec_of(workload, seed=seed)
    for name, spec in (("AdamW", for_strangers(default)), ("whitened", default)):
        print(f"{workload.title}, {name}: {final_loss(workload, spec):.3f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--models", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    for name in arguments.models:
        compare(WORKLOADS[name], arguments.seed)


if __name__ == "__main__":
    main()
