"""Compare the default length for a scarce text with one epoch, on one machine.

    python -m benchmarks.quality.language.scarce [--models pythia-14m pythia-70m] [--language pl] [--kilobytes N]

Both runs have the spec that the planner writes, and end with the weights that a node would export. They are judged
on other text than that which the runs hold out.
"""

import argparse
import math
from collections.abc import Sequence
from dataclasses import dataclass

import trio

from benchmarks.quality.language.__main__ import MODELS
from benchmarks.quality.language.job import Job
from benchmarks.quality.language.texts import DOCUMENT_CHARACTERS, corpus, file_of
from benchmarks.quality.worth.__main__ import set_up_trials
from benchmarks.sim.experiments import as_markdown
from gossamer.node.base.base import spec_based_on
from gossamer.node.curve.history import Curve, Measurement
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.request import LengthRequest, RunRequest
from gossamer.node.status import CurvePoint
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.pretrained import Pretrained

POINTS_PER_EPOCH = 3
"""About as many as a node has time to measure."""


@dataclass(frozen=True, slots=True)
class Result:
    bits_per_byte: float
    epochs: float
    """Those that were trained."""
    kept_epochs: float
    """Those behind the weights that were judged."""

    def __str__(self) -> str:
        return f"{self.bits_per_byte:.3f} after {self.kept_epochs:.1f} of {self.epochs:.1f} epochs"


def result_of(job: Job, documents: Sequence[str], length: LengthRequest) -> Result:
    request = RunRequest(
        name="scarce", model=str(job.folder), data=file_of(documents), lora=True, length=length
    )
    plan = plan_run(request, NodeConfig(device="cpu", threads=1), lambda _: None)
    spec, epochs = trio.run(spec_based_on, plan.spec, job.folder), plan.length.epochs
    assert epochs is not None
    task = job.task_on(spec, documents)
    trainer, epoch_steps = Trainer(spec, task, run=b"", peer=""), spec.train.steps / epochs
    curve, best = Curve(), trainer.read()
    while trainer.step < spec.train.steps and not _stops(curve, spec.train.patience or math.inf):
        trainer.run_slice(min(math.ceil(epoch_steps / POINTS_PER_EPOCH), spec.train.steps - trainer.step))
        point = CurvePoint(step=trainer.step, height=len(curve.points) + 1, loss=trainer.evaluate())
        curve = curve.with_point(Measurement(point, [point.loss]))
        if not curve.steps_since_lowest:
            best = trainer.read().clone()
    kept = trainer.step - curve.steps_since_lowest * bool(curve.worse_points)
    task.language = job.language
    loss = trainer.evaluate(best if curve.worse_points else trainer.read())
    return Result(loss * _tokens_per_byte(job) / math.log(2), trainer.step / epoch_steps, kept / epoch_steps)


def _stops(curve: Curve, patience: float) -> bool:
    return curve.is_rising and curve.steps_since_lowest >= patience


def _tokens_per_byte(job: Job) -> float:
    text = "".join(corpus(job.language).held_out)
    return len(Pretrained.read(job.folder).open_tokenizer().encode(text).ids) / len(text.encode())


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=["pythia-14m", "pythia-70m"])
    parser.add_argument("--language", default="pl", help="the defaults were chosen on cs")
    parser.add_argument("--kilobytes", type=int, default=40)
    arguments = parser.parse_args(argv)
    set_up_trials()
    documents = corpus(arguments.language).train[: 1000 * arguments.kilobytes // DOCUMENT_CHARACTERS]
    rows = [["Bits per byte", "One epoch", "The default"]]
    for model in arguments.models:
        job = Job(MODELS[model], arguments.language, tokens=0)
        lengths = LengthRequest(epochs=1), LengthRequest()
        rows.append([model, *(str(result_of(job, documents, length)) for length in lengths)])
    print(as_markdown(rows))


if __name__ == "__main__":
    main()
