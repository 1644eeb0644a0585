"""Measures the figures in docs/RESULTS.md. It stores each result, and resumes if it is interrupted.

    python -m benchmarks.one_byte.fine_tuning alone|forward|swarm|links [--model NAME] [--data KIND] [--seeds 1 2]

Stored results apply until the spec changes. After changing the code, pass a new file to ``--kept``.
"""

import argparse
import logging
import statistics
from collections.abc import Callable
from functools import partial
from pathlib import Path

import structlog
import torch
from blake3 import blake3

from benchmarks.one_byte.fine_tuning.alone import Trained, mezo_loss, train_lora, train_probes
from benchmarks.one_byte.fine_tuning.data import KINDS
from benchmarks.one_byte.fine_tuning.jobs import MODELS, Job
from benchmarks.one_byte.fine_tuning.swarm import train_swarm
from benchmarks.stored_results import ResultStore, StoredRow
from gossamer.netsim.world.world import ed25519_signer
from gossamer.node.heap import keep_freed_memory
from gossamer.training.spec.run_spec import canonical_bytes, run_id

KEPT = Path("benchmarks/results/one_byte.jsonl")
ALONE_STEPS, ALONE_BYTES = 200, 32 << 10
SWARM_STEPS, SWARM_BYTES, STEP_S = 60, 6 << 10, 4.0
"""The bytes are those of each kind of held-out data that are evaluated."""
MEZO_FIRST_RATE, MEZO_RATE_FACTOR, MEZO_SWEEP_SHARE = 1e-6, 3.0, 0.25
SWARM_BITS_PER_S = 20e3
LINKS_BITS_PER_S = (20e3, 200e3, 2e6)


class Row(StoredRow, frozen=True, kw_only=True):
    title: str
    figures: dict[str, float]


class Results:
    def __init__(self, file: Path, job: Job) -> None:
        self._store, self.job = ResultStore(file, Row), job

    def get(
        self, name: str, measure: Callable[[], dict[str, float]], *, one_byte: bool = False
    ) -> dict[str, float]:
        job = self.job
        title = f"{job.model}, {job.kind}, seed {job.seed}, {job.steps} steps: {name}"
        key = blake3(canonical_bytes(job.spec(one_byte=one_byte)) + title.encode()).hexdigest(length=16)
        row = self._store.get(key) or self._store.add(Row(key=key, title=title, figures=measure()))
        print(
            f"{title}: {', '.join(f'{name} {value:.7g}' for name, value in row.figures.items())}", flush=True
        )
        return row.figures


def alone(results: Results) -> None:
    """Compare a member that backpropagates with LoRA."""
    probes = _trained(results, "probes", train_probes, forward_only=False)
    print(
        f"=> probes gain {_share_of_lora(results, probes['loss']):.0%} of what LoRA does,"
        f" with {probes['probes'] / results.job.steps:.0f} bytes per step"
    )


def forward(results: Results, tuning: Results) -> None:
    """Compare the forward-only methods. MeZO's rate is tuned in shorter runs with the seed of ``tuning``."""
    probes = _trained(results, "forward only", train_probes, forward_only=True)
    rate = _best_mezo_rate(tuning, MEZO_SWEEP_SHARE * probes["cpu_s"])
    mezo = results.get(f"MeZO at {rate:.2g}", partial(_mezo, results.job, rate, probes["cpu_s"]))
    shares = [_share_of_lora(results, each["loss"]) for each in (probes, mezo)]
    print(f"=> forward passes gain {shares[0]:.0%} of what LoRA does, and MeZO {shares[1]:.0%}")


def _trained(results: Results, name: str, train: Callable[..., Trained], **options: bool) -> dict[str, float]:
    job, one_byte = results.job, train is train_probes

    def measure() -> dict[str, float]:
        trained = train(job, job.kind, **options)
        loss = job.loss(trained.weights, job.kind, ALONE_BYTES, one_byte=one_byte)
        return {"loss": loss, "cpu_s": trained.cpu_s, "probes": trained.probes}

    return results.get(name, measure, one_byte=one_byte)


def _share_of_lora(results: Results, loss: float) -> float:
    job = results.job
    base = results.get("base", lambda: {"loss": job.loss({}, job.kind, ALONE_BYTES)})["loss"]
    return (base - loss) / (base - _trained(results, "LoRA", train_lora)["loss"])


def _mezo(job: Job, rate: float, cpu_s: float) -> dict[str, float]:
    loss, steps = mezo_loss(job, job.kind, rate=rate, cpu_s=cpu_s, bytes_max=ALONE_BYTES)
    return {"loss": min(1000.0, loss), "cpu_s": cpu_s, "steps": steps}


def _best_mezo_rate(results: Results, cpu_s: float) -> float:
    """Widen the sweep until the best rate has a worse one on either side."""
    losses: dict[int, float] = {}
    best = 0
    while missing := [power for power in (best, best + 1, best - 1) if power not in losses]:
        rate = MEZO_FIRST_RATE * MEZO_RATE_FACTOR ** missing[0]
        losses[missing[0]] = results.get(
            f"MeZO sweep at {rate:.2g}", partial(_mezo, results.job, rate, cpu_s)
        )["loss"]
        best = min(losses, key=losses.__getitem__)
    return MEZO_FIRST_RATE * MEZO_RATE_FACTOR**best


def _losses(job: Job, weights: dict[str, torch.Tensor], *, one_byte: bool = False) -> dict[str, float]:
    losses = {kind: job.loss(weights, kind, SWARM_BYTES, one_byte=one_byte) for kind in KINDS}
    return {"loss": statistics.fmean(losses.values()), **losses}


def _swarm(results: Results, bits_per_s: float, *, one_byte: bool) -> dict[str, float]:
    job = results.job

    def measure() -> dict[str, float]:
        spec = job.spec(one_byte=one_byte)
        if one_byte:
            learners = [job.learner(kind, run_id(spec)) for kind in KINDS]
        else:
            learners = [
                job.lora_trainer(kind, ed25519_signer(job.seed, n).peer) for n, kind in enumerate(KINDS)
            ]
        swarm = train_swarm(spec, learners, bits_per_s=bits_per_s, step_s=STEP_S)
        facts = {
            name: getattr(swarm, name)
            for name in ("hashes_equal", "time_s", "bytes_sent", "probes", "merges")
        }
        facts["subspace_bytes"] = len(job.calibration()[0]) if one_byte else 0
        return _losses(job, swarm.weights, one_byte=one_byte) | {
            name: float(value) for name, value in facts.items()
        }

    return results.get(
        f"{'probes' if one_byte else 'merges'} at {bits_per_s / 1e3:g} kbit/s", measure, one_byte=one_byte
    )


def swarm(results: Results) -> None:
    job = results.job
    results.get("base", lambda: _losses(job, {}))
    together = _swarm(results, SWARM_BITS_PER_S, one_byte=True)["loss"]
    best = min(
        results.get(f"LoRA on {kind}", lambda kind=kind: _losses(job, train_lora(job, kind).weights))["loss"]
        for kind in KINDS
    )
    print(f"=> the swarm reaches {together:.3f} on all held-out data, and the best member alone {best:.3f}")


def links(results: Results) -> None:
    for bits_per_s in LINKS_BITS_PER_S:
        for one_byte in (True, False):
            _swarm(results, bits_per_s, one_byte=one_byte)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("table", choices=("alone", "forward", "swarm", "links"))
    parser.add_argument("--model", choices=MODELS, default="pythia-14m")
    parser.add_argument(
        "--data", choices=KINDS, default=KINDS[0], help="the data of one member, and of a swarm's calibration"
    )
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2])
    parser.add_argument(
        "--set", action="append", default=[], metavar="KEY=VALUE", help="change the one-byte spec"
    )
    parser.add_argument("--kept", type=Path, default=KEPT)
    options = parser.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    torch.set_num_threads(1)
    keep_freed_memory()
    steps = ALONE_STEPS if options.table in ("alone", "forward") else SWARM_STEPS
    jobs = [Job(options.model, seed, steps, tuple(options.set), options.data) for seed in options.seeds]
    seeds = [Results(options.kept, job) for job in jobs]
    tables = {"alone": alone, "forward": partial(forward, tuning=seeds[0]), "swarm": swarm, "links": links}
    for results in seeds:
        tables[options.table](results)


if __name__ == "__main__":
    main()
