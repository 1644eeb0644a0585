"""The callback in a real Trainer, with a fake swarm. tests/process/guides/test_trainers.py uses a real one."""

from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
from transformers import trainer as trainer_module

from gossamer import SwarmError
from gossamer.loop.errors import log
from gossamer.transformers import SwarmCallback

EXAMPLES = [{"input_ids": torch.tensor([float(index)]), "labels": torch.ones(1)} for index in range(20)]
FINAL = 0.25


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))
        self.batches = []

    def forward(self, input_ids, labels):
        if self.training:
            self.batches.append(input_ids.flatten().int().tolist())
        inputs = nn.functional.dropout(1 + input_ids / 20, 0.2, self.training)
        return {"loss": (self.weight * inputs - labels).square().mean()}


@pytest.fixture
def build(tmp_path):
    def build(callbacks=None, data=EXAMPLES, **changes):
        settings = {"num_train_epochs": 3, "logging_steps": 1, "save_strategy": "no", "learning_rate": 0.01}
        arguments = TrainingArguments(
            str(tmp_path),
            per_device_train_batch_size=4,
            use_cpu=True,
            disable_tqdm=True,
            **settings | changes,
        )
        callbacks = [SwarmCallback("run")] if callbacks is None else callbacks
        return Trainer(Model(), arguments, train_dataset=data, eval_dataset=EXAMPLES, callbacks=callbacks)

    return build


def trained(trainer, **options):
    trainer.train(**options)
    return trainer


def history(trainer, key):
    return {entry["step"]: entry[key] for entry in trainer.state.log_history if key in entry}


def test_member_alone_trains_as_without_the_callback(swarm, build):
    plain, member = trained(build([])), trained(build())
    assert member.model.batches == plain.model.batches
    assert torch.equal(member.model.weight, plain.model.weight)
    assert swarm.closes == [(15, True)]
    assert not vars(member).keys() & {"log", "training_step", "_run_epoch", "evaluate"}


@pytest.mark.parametrize("order", ["random", "sequential", "group_by_length"])
def test_members_read_all_of_their_data_in_different_orders(swarm, build, order):
    orders = [trained(build(train_sampling_strategy=order)).model.batches]
    swarm.peers = ["other"]
    for swarm.seed in (1, 2):
        orders.append(trained(build(train_sampling_strategy=order)).model.batches)
    assert len({str(batches[0]) for batches in orders}) == 3
    assert all(
        sorted(index for batch in batches[:5] for index in batch) == [*range(20)] for batches in orders
    )
    kept = build([SwarmCallback("run", reseed=False)], train_sampling_strategy=order)
    assert trained(kept).model.batches == orders[0]


def test_stream_that_cannot_be_reordered_gets_a_warning(swarm, build, warnings):
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(EXAMPLES)

    swarm.first_step = 4
    trained(build(data=Stream(), max_steps=6))
    assert swarm.closes == [(6, True)]
    assert ["same batches" in text for text in warnings] == [True]


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize(("accumulation", "last"), [(1, 15), (2, 9)])
def test_late_member_continues_at_the_swarms_step(swarm, build, tmp_path, resumes, accumulation, last):
    settings = {"gradient_accumulation_steps": accumulation, "warmup_steps": 3}
    plain = trained(build([], save_strategy="steps", save_steps=2, **settings))
    swarm.first_step = 7
    late = trained(build(**settings), resume_from_checkpoint=resumes and str(tmp_path / "checkpoint-2"))
    rates = {step: rate for step, rate in history(late, "learning_rate").items() if step > 2}
    assert rates == {step: rate for step, rate in history(plain, "learning_rate").items() if step > 7}
    assert swarm.closes == [(last, True)]
    assert late.state.epoch == pytest.approx(3, abs=0.15)
    assert history(late, "loss")[8] == pytest.approx(swarm.losses[0])


@pytest.mark.parametrize(("accumulation", "first", "last"), [(1, 0, 15), (2, 0, 9), (1, 6, 15)])
def test_members_with_the_same_data_divide_the_epochs(swarm, build, tmp_path, accumulation, first, last):
    settings = {"gradient_accumulation_steps": accumulation, "eval_strategy": "steps", "eval_steps": 2}
    plain = trained(build([], **settings))
    swarm.peers, swarm.others, swarm.first_step, swarm.final = ["other"], [1.0], first, FINAL
    batches, rates = [], {}
    for swarm.place, swarm.seed in enumerate((1, 2)):
        member = trained(build(save_strategy="epoch", **settings))
        batches += member.model.batches
        rates |= history(member, "learning_rate")
        assert abs(len(swarm.losses) - (last - first) / 2) <= 1
        assert swarm.losses == pytest.approx(list(history(member, "loss").values()))
        assert list(history(member, "eval_loss")) == [
            step for step in history(plain, "eval_loss") if step > first
        ]
        assert (swarm.closes, member.state.epoch) == ([(last, True)], 3)
        assert load_file(tmp_path / f"checkpoint-{last}" / "model.safetensors")["weight"].item() == FINAL
    assert sorted(batches) == sorted(plain.model.batches[first:])
    assert rates == {step: rate for step, rate in history(plain, "learning_rate").items() if step > first}


@pytest.mark.parametrize(
    ("others", "changes", "said"),
    [
        ([1.0], {"max_steps": 15}, "given in steps"),
        ([1.0], {"callbacks": [SwarmCallback("run", reseed=False)]}, "reseed is false"),
        ([], {}, "keeps its own epochs"),
    ],
)
def test_member_that_divides_nothing_says_why(swarm, build, monkeypatch, others, changes, said):
    notes = []
    monkeypatch.setattr(log, "info", lambda text, *values: notes.append(text % values))
    swarm.peers, swarm.others = ["other"], others
    assert len(trained(build(**changes)).model.batches) == 15
    assert [said in note for note in notes] == [True]


def test_member_of_a_finished_run_takes_no_step(swarm, build):
    swarm.first_step, swarm.final = 16, FINAL
    trainer = trained(build(lr_scheduler_type="constant"))
    assert swarm.length == 15
    assert (trainer.model.batches, trainer.model.weight.item(), trainer.state.global_step) == ([], FINAL, 15)


@pytest.mark.parametrize("strategy", ["steps", "epoch"])
def test_last_checkpoint_and_evaluation_have_the_final_weights(swarm, build, tmp_path, strategy):
    swarm.final = FINAL
    trainer = trained(build(save_strategy=strategy, eval_strategy=strategy, eval_steps=5))
    assert load_file(tmp_path / "checkpoint-15" / "model.safetensors")["weight"].item() == FINAL
    assert history(trainer, "eval_loss")[15] == trainer.evaluate()["eval_loss"]


def test_early_stopping_saves_the_final_weights_and_loads_the_best_afterwards(swarm, build, tmp_path):
    swarm.final = FINAL
    settings = {"save_strategy": "epoch", "eval_strategy": "epoch", "load_best_model_at_end": True}
    callbacks = [SwarmCallback("run"), EarlyStoppingCallback()]
    trainer = trained(build(callbacks, greater_is_better=True, **settings))
    saved = {
        step: load_file(tmp_path / f"checkpoint-{step}" / "model.safetensors")["weight"] for step in (5, 10)
    }
    assert swarm.closes == [(10, True)]
    assert saved[10].item() == FINAL
    assert trainer.model.weight.item() == saved[5].item() != FINAL


def test_reporting_integrations_receive_the_swarms_figures(swarm, build, monkeypatch):
    seen = []

    class Integration(TrainerCallback):
        def on_log(self, args, state, control, logs, **_):
            seen.append(dict(logs))

    monkeypatch.setattr(trainer_module, "get_reporting_integration_callbacks", lambda _: [Integration])
    trainer = trained(build())
    assert [(logs["swarm/merges"], logs["swarm/bytes_sent"]) for logs in seen] == [(7, 2**40 + 1)] * 16
    assert swarm.losses == pytest.approx(list(history(trainer, "loss").values()))


@pytest.mark.parametrize(
    ("hook", "error", "step"),
    [
        ("on_step_end", KeyboardInterrupt, 1),
        ("on_step_begin", MemoryError, 0),
        ("on_evaluate", ValueError, 0),
    ],
)
def test_exception_leaves_the_swarm_and_training_can_start_again(swarm, build, hook, error, step):
    def fail(*_, **__):
        raise error

    trainer = build([failing := TrainerCallback()], eval_on_start=True)
    setattr(failing, hook, fail)
    trainer.add_callback(SwarmCallback("run"))
    with pytest.raises(error):
        trainer.train()
    assert swarm.closes == [(step, False)]
    delattr(failing, hook)
    trainer.train()
    assert swarm.closes == [(15, True)]


@pytest.mark.parametrize("name", ["DeepSpeed", "tensor parallelism", "hyperparameter search"])
def test_unsupported_setups_are_refused_before_joining(swarm, build, name):
    class Setup(TrainerCallback):
        def on_train_begin(self, args, state, control, model, **_):
            trainer.is_deepspeed_enabled = name == "DeepSpeed"
            model._tp_size = 2 if name == "tensor parallelism" else 1
            state.is_hyper_param_search = name == "hyperparameter search"

    trainer = build([Setup(), callback := SwarmCallback("run")])
    with pytest.raises(SwarmError, match=name):
        trainer.train()
    assert callback.swarm is None


@pytest.mark.parametrize("version", ["4.57.6", "5.2.0", "6.0.0.dev0"])
def test_version_outside_the_range_is_refused_before_joining(swarm, build, monkeypatch, version):
    monkeypatch.setattr("gossamer.transformers.__version__", version)
    with pytest.raises(SwarmError, match=rf"(?s){version}.*pip install 'transformers>=5.3,<6'"):
        build([callback := SwarmCallback("run")]).train()
    assert callback.swarm is None


@pytest.mark.parametrize("version", ["5.3.0", "5.17.0", "5.99.0.dev0"])
def test_version_inside_the_range_is_accepted(swarm, build, monkeypatch, version):
    monkeypatch.setattr("gossamer.transformers.__version__", version)
    assert trained(build(max_steps=1)).state.global_step == 1


def test_trainer_with_another_loop_is_refused(swarm, build, monkeypatch):
    monkeypatch.delattr(Trainer, "_run_epoch")
    with pytest.raises(SwarmError, match="pip install"):
        build().train()


def test_wrong_arguments_are_refused_at_once():
    with pytest.raises(TypeError, match="takes an invite"):
        SwarmCallback(SimpleNamespace())
    with pytest.raises(TypeError, match="takes no optimizer"):
        SwarmCallback("run", optimizer=None)


def test_the_vocabulary_is_compared_along_with_the_users_values(swarm, build):
    trainer = build([SwarmCallback("run", compare={"classes": [1, 2]})], max_steps=1)
    trainer.processing_class = SimpleNamespace(get_vocab=lambda: {"a": 0})
    trainer.train()
    assert swarm.compare == {"vocabulary": {"a": 0}, "classes": [1, 2]}
