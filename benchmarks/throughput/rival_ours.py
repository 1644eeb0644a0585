"""The built-in trainer's side of ``benchmarks.throughput.rival``."""

from pathlib import Path

from benchmarks.throughput.rival_job import WARM_UP_STEPS, Job
from gossamer.node.heap import keep_freed_memory
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.tasks import load_data
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import parse_run_spec


def main(job: Job) -> None:
    keep_freed_memory()  # As a node's trainer does.
    spec, plan, base = parse_run_spec(job.spec), MemoryPlan(**job.plan), Path(job.base)
    data = load_data(
        spec, DataLocation(Path(job.folder, "questions.jsonl"), cache=Path(job.folder, "tokens"))
    )
    trainer = Trainer.build(spec, data, device=job.device, plan=plan, folder=base)
    trainer.reader = None  # Take the batches by their numbers, which is how TRL's rows were chosen.
    first_loss = trainer.run_slice(WARM_UP_STEPS).loss
    began_s = job.now_s()
    trainer.run_slice(job.steps)
    job.report(job.now_s() - began_s, first_loss)


if __name__ == "__main__":
    main(Job.of_this_process())
