"""The callback in Lightning's trainer, with a fake swarm. tests/process/guides/test_examples.py uses a real one."""

from collections import Counter

import pytest
import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import EarlyStopping, EMAWeightAveraging, LambdaCallback, ModelCheckpoint
from lightning.pytorch.loggers.logger import DummyLogger
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader, DistributedSampler

from gossamer import SwarmError
from gossamer.lightning import SwarmCallback

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:lightning", "ignore::FutureWarning:lightning")

DATA = torch.arange(20.0)
FINAL = 0.25


class Module(LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))
        self.batches, self.losses, self.rates, self.validated = [], [], {}, {}

    def training_step(self, batch):
        loss = (self.weight * nn.functional.dropout(1 + batch / 20, 0.2) - 1).square().mean()
        self.batches.append(batch.int().tolist())
        self.losses.append(loss.item())
        self.rates[self.global_step] = self.current_epoch, self.optimizers().param_groups[0]["lr"]
        return loss

    def validation_step(self, batch):
        self.validated[self.global_step] = self.weight.item()
        self.log("weight", self.weight.item(), batch_size=1)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.01)
        return [optimizer], [
            {"scheduler": ExponentialLR(optimizer, 0.9), "interval": "step", "frequency": 2},
            {"scheduler": ExponentialLR(optimizer, 0.5), "interval": "epoch"},
        ]


@pytest.fixture
def fit(tmp_path):
    def fit(*others, joins=True, loader=None, kind=Module, resume=None, **changes):
        seed_everything(0, verbose=False)
        settings = {"max_epochs": 3, "logger": False, "accelerator": "cpu", "num_sanity_val_steps": 0}
        trainer = Trainer(
            default_root_dir=tmp_path,
            callbacks=[*([SwarmCallback("run")] if joins else []), *others],
            enable_progress_bar=False,
            enable_model_summary=False,
            **settings | changes,
        )
        module = kind()
        trainer.fit(
            module, loader or DataLoader(DATA, 4, shuffle=True), DataLoader(DATA, 20), ckpt_path=resume
        )
        return module

    with pytest.MonkeyPatch.context() as patch:
        for name in ("PL_GLOBAL_SEED", "PL_SEED_WORKERS"):  # seed_everything sets them.
            patch.setenv(name, "0")
        yield fit


def saved_weight(path):
    return torch.load(path, weights_only=True)["state_dict"]["weight"].item()  # noqa: TID251 - Lightning's format


def test_member_alone_trains_as_without_the_callback(swarm, fit):
    plain, member = fit(joins=False), fit()
    assert member.batches == plain.batches
    assert torch.equal(member.weight, plain.weight)
    assert swarm.closes == [(15, True)]


@pytest.mark.parametrize(
    "options",
    [
        lambda: {"shuffle": True},
        lambda: {"shuffle": False},
        lambda: {"shuffle": True, "generator": torch.Generator().manual_seed(3)},
        lambda: {"sampler": DistributedSampler(DATA, num_replicas=1, rank=0)},
        lambda: {"sampler": DistributedSampler(DATA, num_replicas=1, rank=0, shuffle=False)},
    ],
)
def test_members_read_all_of_their_data_in_different_orders(swarm, fit, options):
    orders = [fit(loader=DataLoader(DATA, 4, **options()), max_epochs=1).batches]
    swarm.peers = ["other"]
    for swarm.seed in (1, 2):
        orders.append(fit(loader=DataLoader(DATA, 4, **options()), max_epochs=1).batches)
    assert len({str(batches[0]) for batches in orders}) == 3
    assert all(sorted(index for batch in batches for index in batch) == [*range(20)] for batches in orders)


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize("length", [{"max_epochs": 3}, {"max_epochs": -1, "max_steps": 11}])
@pytest.mark.parametrize(("accumulation", "first"), [(1, 3), (1, 5), (1, 9), (2, 4), (2, 5)])
def test_late_member_continues_at_the_swarms_step(swarm, fit, tmp_path, resumes, length, accumulation, first):
    settings = {"accumulate_grad_batches": accumulation, **length}
    saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=2, save_top_k=-1)
    plain = fit(saver, joins=False, **settings)
    swarm.first_step = first
    late = fit(resume=tmp_path / "step=2.ckpt" if resumes else None, **settings)
    assert late.rates == {step: rate for step, rate in plain.rates.items() if step >= first}
    assert list(late.validated) == [step for step in plain.validated if step > first]
    assert swarm.closes == [(plain.trainer.global_step, True)]


@pytest.mark.parametrize(("accumulation", "first", "last"), [(1, 0, 15), (2, 0, 9), (1, 1, 15), (1, 6, 15)])
def test_members_with_the_same_data_divide_the_epochs(swarm, fit, tmp_path, accumulation, first, last):
    plain = fit(joins=False, accumulate_grad_batches=accumulation)
    swarm.peers, swarm.others, swarm.first_step, swarm.final = ["other"], [1.0], first, FINAL
    members = []
    for swarm.place, swarm.seed in enumerate((1, 2)):
        saver = ModelCheckpoint(tmp_path / str(swarm.place), "{step}", every_n_train_steps=3, save_top_k=-1)
        members.append(member := fit(saver, accumulate_grad_batches=accumulation))
        assert abs(len(member.rates) - (last - first) / 2) <= 1
        assert list(member.validated) == [step for step in plain.validated if step > first]
        assert (swarm.closes, member.validated[last]) == ([(last, True)], FINAL)
        assert len([*(tmp_path / str(swarm.place)).iterdir()]) == last // 3 - first // 3
    assert members[0].rates | members[1].rates == {
        step: rate for step, rate in plain.rates.items() if step >= first
    }
    batches = members[0].batches + members[1].batches
    read = Counter(index for batch in batches for index in batch)
    assert (read.total(), max(read.values())) == (60 - 4 * first, 3 - first // 5)
    if first == 1:  # The founder has begun alone.
        assert all(batch in batches for batch in plain.batches[1:5])


def test_late_member_with_manual_optimization_counts_every_optimizer(swarm, fit):
    class Manual(Module):
        def configure_optimizers(self):
            self.automatic_optimization = False
            return [torch.optim.SGD(self.parameters(), lr=0.01) for _ in range(2)]

        def training_step(self, batch):
            for optimizer in self.optimizers():
                optimizer.step()

    swarm.first_step = 7
    assert fit(kind=Manual).trainer.global_step == 30
    assert swarm.closes == [(15, True)]


def test_member_of_a_finished_run_takes_no_step_and_leaves_after_other_callbacks_have_ended(swarm, fit):
    swarm.first_step, swarm.final = 16, FINAL
    module = fit(EMAWeightAveraging())
    assert (module.batches, module.weight.item(), module.trainer.global_step) == ([], FINAL, 15)
    assert swarm.length == 15


@pytest.mark.parametrize(("length", "last"), [({"max_epochs": 3}, 15), ({"max_steps": 10}, 10)])
@pytest.mark.parametrize("when", [{}, {"every_n_train_steps": 5}])
def test_last_checkpoint_and_validation_have_the_final_weights(swarm, fit, tmp_path, length, last, when):
    swarm.final = FINAL
    module = fit(ModelCheckpoint(tmp_path, "{step}", **when), **length)
    assert saved_weight(tmp_path / f"step={last}.ckpt") == module.validated[last] == FINAL


def test_checkpoint_after_early_stopping_has_the_final_weights(swarm, fit, tmp_path):
    swarm.final = FINAL
    fit(EarlyStopping("weight", patience=1), ModelCheckpoint(tmp_path, "{step}"))
    assert swarm.closes == [(10, True)]
    assert saved_weight(tmp_path / "step=10.ckpt") == FINAL


def test_loggers_receive_the_swarms_figures(swarm, fit):
    seen = {}

    class Logger(DummyLogger):
        def log_metrics(self, metrics, step):
            if "swarm/merges" in metrics:
                seen[step] = metrics["swarm/bytes_sent"]

    module = fit(logger=Logger(), log_every_n_steps=4, accumulate_grad_batches=2)
    assert seen == dict.fromkeys([3, 7, 8], 2**40 + 1)
    steps = [
        module.losses[epoch : epoch + 5][start : start + 2] for epoch in (0, 5, 10) for start in (0, 2, 4)
    ]
    assert swarm.losses == pytest.approx([sum(losses) / 2 for losses in steps])


def test_exception_leaves_the_swarm(swarm, fit):
    with pytest.raises(ZeroDivisionError):
        fit(LambdaCallback(on_validation_end=lambda *_: 1 / 0))
    assert swarm.closes == [(5, False)]


def test_fast_dev_run_does_not_join(swarm, fit):
    assert len(fit(fast_dev_run=True).batches) == 1
    assert not hasattr(swarm, "closes")


@pytest.mark.parametrize(
    "name", ["DeepSpeedStrategy", "FSDPStrategy", "XLAStrategy", "SingleDeviceXLAStrategy"]
)
def test_unsupported_strategies_are_refused(name):
    from lightning.pytorch import strategies

    trainer = Trainer(logger=False, accelerator="cpu")
    trainer._accelerator_connector.strategy = object.__new__(
        getattr(strategies, name)
    )  # It needs no library.
    with pytest.raises(SwarmError, match=r"does not work with (DeepSpeed|FSDPStrategy|XLA)"):
        SwarmCallback("run").setup(trainer, Module(), "fit")
