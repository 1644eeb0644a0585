"""Gives a scenario the run that users get for a job, from the same functions as the planner."""

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.netsim.plan.registry import with_changes
from gossamer.netsim.scenario import Job, LearnerSpec, Scenario
from gossamer.netsim.world.world import SIGNERS
from gossamer.training.spec.defaults import fine_tuning_run, for_strangers
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.pretraining import Pretraining, pretraining_outer
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.shared_data import SharedDataSpec

PARAMETERS, WIDTH = 360_000_000, 960
ONE_EPOCH = SharedDataSpec(epochs=1.0, size_bytes=1, listing="0" * 64, listing_bytes=1)


def with_job(scenario: Scenario, job: Job, seed: int = 0) -> Scenario:
    """The steward of a public job is its first machine, whose key depends on ``seed``."""
    scenario = with_changes(scenario, job.change or {})
    is_real = job.kind == "real"
    run = scenario.run if is_real else _written_spec(scenario, job)
    return replace(
        scenario,
        run=for_strangers(run, [SIGNERS[scenario.machines.signatures](seed, 0).peer]) if job.public else run,
        learner=LearnerSpec(kind="torch") if is_real else scenario.learner,
        keepers=int(job.keeper),
    )


def _written_spec(scenario: Scenario, job: Job) -> RunSpec:
    """Members divide the steps of shared data between them, so such a run gets twice as many."""
    own = scenario.run
    model = HuggingFaceSpec(lora=LoraSpec()) if job.kind == "lora" else HuggingFaceSpec(from_scratch=True)
    spec = fine_tuning_run(own.name, model=model, source="text", parameters=PARAMETERS, accelerated=True)
    if job.kind == "from-scratch":
        spec = Pretraining(parameters=PARAMETERS, width=WIDTH, for_gpus=True).applied_to(spec)
        spec = replace(spec, outer=pretraining_outer(is_sharded=own.model_shards > 1))
    shards = own.model_shards if own.model_shards > 1 else UNSET  # A small learner may have too few values.
    spec = replace(spec, outer=replace(spec.outer, shards=shards))
    steps = own.train.steps * (2 if job.share_data else 1)
    return replace(
        spec,
        data=replace(spec.data, shared=ONE_EPOCH if job.share_data else UNSET),
        train=replace(spec.train, steps=steps, batch=own.train.batch, accumulate=UNSET),
        exchange=own.exchange,
    )
