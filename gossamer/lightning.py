"""The callback for PyTorch Lightning. Its docstring is the API reference."""

import math
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from gossamer.loop.callbacks.base import IN_STEPS, BaseCallback, deepspeed_error, unsupported, xla_error
from gossamer.loop.errors import log

try:
    from lightning.pytorch import Callback
except ModuleNotFoundError:
    from pytorch_lightning import Callback

__all__ = ["SwarmCallback"]


class SwarmCallback(BaseCallback, Callback):  # type: ignore[misc]
    """Makes a Lightning `Trainer` a member of a swarm.

    ```python
    from gossamer.lightning import SwarmCallback

    trainer = lightning.Trainer(max_epochs=10, callbacks=[SwarmCallback("my-run")])  # or an invite
    trainer.fit(module, loader)
    ```

    `fit()` starts with the swarm's weights, at the swarm's step and epoch and with their learning rate. To restore the
    optimizer's state after a restart too, pass `ckpt_path`. After the last step, the member waits for the others, so
    the last validation and the last checkpoint have the final merged weights. With early stopping, it waits after the
    validation that stops it. If training raises an exception, the member leaves at once. With `fast_dev_run`, it does
    not join.

    Members with the same data divide `max_epochs`, so that together they read the data that often. Each takes a share
    of the steps that follows its speed, and `global_step` counts the steps of them all. With `max_steps` or manual
    optimization, every member takes all of its steps.

    With manual optimization, a step is complete when the last optimizer in use has stepped. A member that joins late
    assumes that every optimizer steps once per batch, and does not advance the schedulers.

    The trainer's loggers receive `swarm/merges`, `swarm/peers`, `swarm/bytes_sent` and `swarm/bytes_received`, and
    Gossamer's dashboard shows the loss that `training_step` returns.

    Args:
        where: An invite or a run id, to join a run. Or a name, to start a run or to resume it.
        reseed: Whether to make members with the same script and data train on different batches. They get their own
            random seeds, and either divide the epochs or get their own order of the data. A member that starts a run
            alone keeps its seeds, and an `IterableDataset` keeps its order. If false, the epochs are never divided.
        exit_wait_s: How long to wait for the other members after the last step, in seconds.
        **options: Keyword arguments of `gossamer.Swarm`, such as `home`, `private` and `wait_for`.

    Attributes:
        swarm: The `gossamer.Swarm`, or None before training starts.

    Raises:
        SwarmError: From `fit()`, for the reasons that `gossamer.Swarm` gives, and with the DeepSpeed, FSDP1 and XLA
            strategies.
    """

    _batches_to_skip = 0
    """How far into its first epoch the member starts."""
    _is_finished = False
    _first_epoch = 0
    _step_loss: Any = None

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        if stage == "fit":
            _check_supported(trainer.strategy)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        if trainer.fast_dev_run:
            log.info("not joining the swarm, because fast_dev_run is set")
            return
        plateaus = [config.scheduler for config in trainer.lr_scheduler_configs if config.reduce_on_plateau]
        loaders = trainer.fit_loop._combined_loader.flattened
        self._plan_division(
            loaders, _last_step(trainer), _steps_per_epoch(trainer), obstacle=_obstacle(trainer)
        )
        swarm = self._join(pl_module, trainer.optimizers, plateaus, steps=_last_step(trainer))
        loop, own_step = trainer.fit_loop, trainer.global_step // _counts_per_step(trainer)
        step = int(min(swarm.step, _last_step(trainer)))
        self._is_finished = step == _last_step(trainer)
        self._batches_to_skip = _skip_steps(trainer, own_step, step) if step > own_step else 0
        self._first_epoch, self._step_loss = trainer.current_epoch, None
        if self._vary_data(swarm, loaders, has_skipped=step > own_step):
            iter(loop._data_fetcher)  # The loaders have already started on the old order.
        # No hook can pass over a batch.
        loop.epoch_loop.advance = partial(self._advance, trainer, type(loop.epoch_loop).advance)

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        loop, epoch = trainer.fit_loop, trainer.current_epoch
        is_shared = self._share_order(
            loop._combined_loader.flattened, epoch, is_under_way=self._batches_to_skip > 0
        )
        if is_shared and epoch == self._first_epoch:
            iter(loop._data_fetcher)

    def _advance(self, trainer: Any, advance: Callable[..., None], fetcher: Any) -> None:
        loop = trainer.fit_loop.epoch_loop
        # Lightning resets these counters after on_train_epoch_start.
        batches, self._batches_to_skip = self._batches_to_skip, 0
        if batches:
            for _ in range(batches if self._other_holders else 0):
                next(fetcher)
            fetcher.fetched = batches
            loop.batch_progress.increment_by(batches)
        if loop.restarting or self._is_own(trainer.global_step):
            advance(loop, fetcher)
        else:
            self._pass_batch(trainer, fetcher)

    def _pass_batch(self, trainer: Any, fetcher: Any) -> None:
        """Do everything but the training for a batch that another member trains on."""
        assert self.swarm is not None
        loop = trainer.fit_loop.epoch_loop
        batch, *_ = next(fetcher)
        loop.batch_progress.increment_by(1, is_last_batch=fetcher.done)
        if loop._should_accumulate():
            return
        self.swarm._pass_step()
        _set_counters(
            loop.automatic_optimization.optim_progress.optimizer.step.total, trainer.global_step + 1
        )
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Schedulers warn if the optimizer has not stepped yet.
            for interval in ("step", "epoch") if loop._num_ready_batches_reached() else ("step",):
                loop.update_lr_schedulers(interval, update_plateau_schedulers=False)
        for callback in (self, *trainer.checkpoint_callbacks):
            callback.on_train_batch_end(trainer, trainer.lightning_module, None, batch, loop.batch_idx)

    def on_train_batch_end(
        self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        if self.swarm is None or not self._is_open:
            return
        epoch_loop = trainer.fit_loop.epoch_loop
        if (loss := outputs.get("loss") if isinstance(outputs, Mapping) else outputs) is not None:
            # Lightning has divided it among the step's batches.
            self._step_loss = loss if self._step_loss is None else self._step_loss + loss
        if self._step_loss is not None and not epoch_loop._should_accumulate():
            self.swarm.log(loss=self._step_loss)
            self._step_loss = None
        is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        is_last_batch = epoch_loop._num_ready_batches_reached()
        if (is_last_epoch and is_last_batch) or 0 <= trainer.max_steps <= trainer.global_step:
            self._leave()
        self._leave_if_stopping(trainer)
        is_due = trainer._logger_connector.should_update_logs and not epoch_loop._should_accumulate()
        if is_due or not self._is_open:
            for logger in trainer.loggers:
                logger.log_metrics(self._stats(), step=epoch_loop._batches_that_stepped)

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        self._leave_if_stopping(trainer)

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        # No other hook runs between early stopping and its checkpoint. That holds the model's tensors, not copies.
        self._leave_if_stopping(trainer)

    def _leave_if_stopping(self, trainer: Any) -> None:
        if trainer.should_stop and trainer.fit_loop._can_stop_early:
            self._leave()

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        vars(trainer.fit_loop.epoch_loop).pop("advance", None)
        if not self._is_finished:
            self._leave()

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        # If no step was left, a callback may have loaded an untrained average. Leaving restores the run's weights.
        self._leave()

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._leave(wait=False)


def _check_supported(strategy: Any) -> None:
    # By name, because the packages lightning and pytorch_lightning have separate classes.
    kinds = {kind.__name__ for kind in type(strategy).__mro__}
    if "DeepSpeedStrategy" in kinds:
        raise deepspeed_error()
    if "FSDPStrategy" in kinds:
        raise unsupported(
            "FSDPStrategy", "it hides the parameters in flat shards, unlike ModelParallelStrategy"
        )
    if any("XLA" in kind for kind in kinds):
        raise xla_error()


def _obstacle(trainer: Any) -> str:
    """Return why the trainer's epochs cannot be divided, or nothing."""
    if trainer.max_steps >= 0:
        return IN_STEPS
    if not trainer.lightning_module.automatic_optimization:
        return "the module optimizes manually"
    if "DataLoaderIter" in type(trainer.fit_loop._data_fetcher).__name__:
        return "the module fetches its own batches"
    is_changing = trainer.reload_dataloaders_every_n_epochs or any(
        type(callback).__name__ == "GradientAccumulationScheduler" for callback in trainer.callbacks
    )
    return "the length of an epoch may change" if is_changing else ""


def _counts_per_step(trainer: Any) -> int:
    """With manual optimization, ``global_step`` counts the steps of every optimizer."""
    return 1 if trainer.lightning_module.automatic_optimization else len(trainer.optimizers)


def _steps_per_epoch(trainer: Any) -> float:
    batches = trainer.num_training_batches
    return math.inf if math.isinf(batches) else math.ceil(batches / trainer.accumulate_grad_batches)


def _last_step(trainer: Any) -> float:
    by_steps = (
        math.ceil(trainer.max_steps / _counts_per_step(trainer)) if trainer.max_steps >= 0 else math.inf
    )
    by_epochs = trainer.max_epochs * _steps_per_epoch(trainer) if trainer.max_epochs > 0 else math.inf
    return float(min(by_steps, by_epochs))


def _skip_steps(trainer: Any, start: int, end: int) -> int:
    """Advance the trainer from step ``start`` to ``end``, and return how many batches of its epoch are then done."""
    loop, module = trainer.fit_loop, trainer.lightning_module
    for each in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
        each.on_iteration_done()  # Forget where in an epoch a checkpoint was saved.
    if trainer.lr_scheduler_configs and not module.automatic_optimization:
        log.warning("the module steps its own schedulers, so they are not advanced to step %s", f"{end:,}")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Schedulers warn that the optimizer has not stepped.
        for step in range(start, end) if module.automatic_optimization else ():
            _step_schedulers(trainer, step)
    epoch, batches = _set_step(trainer, end)
    if math.isinf(trainer.num_training_batches):
        epoch_batches, batches = batches, 0  # A stream has no position to skip to.
    else:
        epoch_batches = epoch * trainer.num_training_batches
    _set_counters(loop.epoch_loop.batch_progress.total, epoch_batches)
    return batches


def _step_schedulers(trainer: Any, step: int) -> None:
    """Step the schedulers that Lightning steps after ``step``, which counts from 0."""
    epoch, batches = _set_step(trainer, step, is_taken=True)
    batches = min(batches + trainer.accumulate_grad_batches, trainer.num_training_batches)
    for config in trainer.lr_scheduler_configs:
        if config.interval == "step":
            is_due = batches % config.frequency == 0
        else:
            is_due = batches == trainer.num_training_batches and (epoch + 1) % config.frequency == 0
        if is_due and not config.reduce_on_plateau:
            trainer.lightning_module.lr_scheduler_step(config.scheduler, None)


def _set_step(trainer: Any, step: int, *, is_taken: bool = False) -> tuple[int, int]:
    """Set ``global_step`` and ``current_epoch``. Return the epoch of ``step``, and the batches before it in that."""
    loop = trainer.fit_loop
    epoch, steps = map(int, divmod(step, _steps_per_epoch(trainer)))
    if trainer.lightning_module.automatic_optimization:
        progress = loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step
    else:
        progress = loop.epoch_loop.manual_optimization.optim_step_progress
    _set_counters(progress.total, (step + is_taken) * _counts_per_step(trainer))
    _set_counters(loop.epoch_progress.total, epoch)
    _set_counters(loop.epoch_progress.current, epoch)
    loop.epoch_loop._batches_that_stepped = step
    return epoch, steps * trainer.accumulate_grad_batches


def _set_counters(tracker: Any, count: int) -> None:
    for name in vars(tracker):
        setattr(tracker, name, count)
