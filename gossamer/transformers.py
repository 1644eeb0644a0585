"""The callback for the Trainer of transformers. Its docstring is the API reference."""

import inspect
import math
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Any

from accelerate import skip_first_batches  # type: ignore[import-untyped]
from packaging.specifiers import SpecifierSet
from transformers import Trainer, TrainerCallback, __version__

from gossamer.loop.callbacks.base import IN_STEPS, BaseCallback, deepspeed_error, unsupported, xla_error
from gossamer.loop.errors import SwarmError, log

__all__ = ["SwarmCallback"]

VERSIONS = ">=5.3,<6"
"""The supported versions of transformers. `make test-transformers` tests the lowest."""
SHOWN = ("eval_loss", "reward", "eval_reward", "rewards/accuracies", "rewards/margins")
"""The trainer's metrics that the node shows. TRL's online trainers log a reward, and DPO logs the last two."""


class SwarmCallback(BaseCallback, TrainerCallback):  # type: ignore[misc]
    """Makes a `transformers.Trainer`, or a subclass such as TRL's trainers, a member of a swarm.

    ```python
    from gossamer.transformers import SwarmCallback

    trainer = Trainer(model, args, train_dataset=data, callbacks=[SwarmCallback("my-run")])  # or an invite
    trainer.train()
    ```

    `train()` starts with the swarm's weights, at the swarm's step and with that step's learning rate. To restore the
    optimizer's state after a restart too, pass `resume_from_checkpoint`. After the last step, the member waits for
    the others, so the last evaluation, the last checkpoint and `save_model()` have the final merged weights.
    With early stopping, the member waits after the evaluation that stops it. `load_best_model_at_end` may then load
    an earlier checkpoint, which affects only this member. If training raises an exception, the member leaves at once.

    Members with the same data divide `num_train_epochs`, so that together they read the data that often. Each takes a
    share of the steps that follows its speed, and `global_step` counts the steps of them all. With `max_steps`, every
    member takes that many, as under DistributedDataParallel.

    The trainer's loggers receive `swarm/merges`, `swarm/peers`, `swarm/bytes_sent` and `swarm/bytes_received`, and
    `gossamer status` and the dashboard show the trainer's loss and TRL's rewards.

    The callback works with transformers 5.3 and later 5.x versions. It does not need the `huggingface` extra.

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
        SwarmError: From `train()`, for the reasons that `gossamer.Swarm` gives, and with DeepSpeed, FSDP1, tensor
            parallelism, XLA devices, a hyperparameter search or an unsupported version of transformers.
    """

    _trainer: Any = None
    _steps_per_epoch: float = math.inf
    _first_step: int | None = None
    """The swarm's step on entry, if the trainer had to skip to it."""
    _epoch_arguments: dict[str, Any]
    _step_loss: Any = 0.0
    _unwrapped: dict[str, Any]

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        trainer, scheduler = _calling_trainer(), objects["lr_scheduler"]
        _check_supported(trainer)
        self._unwrap()
        scheduler = None if type(scheduler).__name__ == "GreedyLR" else scheduler  # It follows a metric.
        loader = objects["train_dataloader"]
        self._steps_per_epoch = _steps_per_epoch(loader, args)
        obstacle = IN_STEPS if args.max_steps > 0 else ""
        self._plan_division(
            [loader], state.max_steps, self._steps_per_epoch, block=_linked_steps(args), obstacle=obstacle
        )
        swarm = self._join(
            objects["model"],
            objects["optimizer"],
            scheduler,
            steps=state.max_steps,
            tokenizer=trainer.processing_class,
        )
        self._wrap(trainer)
        skipped = max(0, min(swarm.step, state.max_steps) - state.global_step)
        self._count_without_training(skipped)
        self._first_step, self._step_loss = state.global_step if skipped else None, 0.0
        self._vary_data(swarm, [loader], has_skipped=skipped > 0)
        if state.global_step >= state.max_steps:
            control.should_training_stop = True
            self._leave()

    def _count_without_training(self, steps: int) -> None:
        trainer = self._trainer
        trainer.state.global_step += steps
        # The trainer divides its summed loss by the steps since these two.
        trainer._initial_global_step += steps
        trainer._globalstep_last_logged += steps

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        assert self.swarm is not None
        self.swarm.log(loss=self._step_loss)
        self._step_loss = 0.0

    def on_step_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if math.isfinite(self._steps_per_epoch) and (self._first_step or self._division):
            state.epoch = state.global_step / self._steps_per_epoch
        self._leave_if_stopping(control)

    def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, Any], **objects: Any) -> None:
        if self.swarm is not None:
            self.swarm.log(**{name: logs[name] for name in SHOWN if isinstance(logs.get(name), float)})

    def on_evaluate(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._leave_if_stopping(control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._leave_if_stopping(control)

    def _leave_if_stopping(self, control: Any) -> None:
        if control.should_training_stop:
            self._leave()

    def on_train_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._unwrap()
        self._leave()
        is_earlier = state.best_model_checkpoint is not None and state.best_global_step != state.global_step
        if args.load_best_model_at_end and is_earlier and state.is_world_process_zero:
            log.warning(
                "load_best_model_at_end has loaded this member's %s, so the model differs from the swarm's final"
                " weights",
                state.best_model_checkpoint,
            )

    # Callbacks receive neither exceptions nor the loss of each step, and see the logs only after the loggers have.
    # So some of the trainer's methods are wrapped while it trains. _run_epoch is private, but no public method that
    # starts after on_train_begin encloses a whole step.

    def _wrap(self, trainer: Any) -> None:
        wrappers: dict[str, Callable[..., Any]] = {
            "_run_epoch": self._run_epoch,
            "get_batch_samples": self._get_batch_samples,
            "evaluate": self._leave_on_error,
            "training_step": self._training_step,
            "log": self._log,
        }
        self._trainer, self._unwrapped = trainer, {name: vars(trainer).get(name) for name in wrappers}
        for name, wrapper in wrappers.items():
            setattr(trainer, name, partial(wrapper, getattr(trainer, name)))
        # Run last, to see whether any other callback stops the training.
        handler = trainer.callback_handler
        handler.callbacks = sorted(handler.callbacks, key=lambda callback: callback is self)

    def _unwrap(self) -> None:
        trainer, self._trainer = self._trainer, None
        for name, method in self._unwrapped.items() if trainer is not None else ():
            if method is None:
                delattr(trainer, name)
            else:
                setattr(trainer, name, method)

    def _run_epoch(self, method: Callable[..., Any], **arguments: Any) -> None:
        """Run the part of the epoch that lies ahead of the swarm's step."""
        if not self._is_open:  # The trainer would take one step even if none is left.
            return
        epoch, loader, trainer = arguments["epoch"], arguments["train_dataloader"], self._trainer
        is_sized = math.isfinite(self._steps_per_epoch)
        done = int(trainer.state.global_step - epoch * self._steps_per_epoch) if is_sized else 0
        if self._first_step and done >= self._steps_per_epoch:
            return
        self._share_order([loader], epoch, is_under_way=done > 0)
        if self._first_step and is_sized:
            arguments["resume_from_checkpoint"] = None
            if done > 0:
                loader.set_epoch(epoch)
                batches = done * trainer.args.gradient_accumulation_steps
                arguments["train_dataloader"] = skip_first_batches(loader, batches)
                arguments["steps_in_epoch"] -= batches
                arguments["num_update_steps_per_epoch"] -= done
        self._epoch_arguments = arguments
        self._leave_on_error(method, **arguments)

    def _get_batch_samples(
        self, method: Callable[..., Any], batches: Iterator[Any], count: int, device: Any
    ) -> Any:
        """Return no batches for a step that another member takes, and do everything else that follows a step."""
        trainer = self._trainer
        if self._is_own(trainer.state.global_step):
            return method(batches, count, device)
        for _ in islice(batches, count):
            pass
        assert self.swarm is not None
        self.swarm._pass_step()
        if not _follows_metric(trainer.lr_scheduler):
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # It warns if the optimizer has not stepped yet.
                trainer.lr_scheduler.step()
        self._count_without_training(1)
        trainer.control = trainer.callback_handler.on_step_end(trainer.args, trainer.state, trainer.control)
        names = ("model", "trial", "epoch", "ignore_keys_for_eval", "start_time")
        trainer._maybe_log_save_evaluate(trainer._tr_loss, None, *map(self._epoch_arguments.get, names))
        return [], None

    def _leave_on_error(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        try:
            return method(*args, **kwargs)
        except BaseException:
            self._unwrap()
            self._leave(wait=False)
            raise

    def _training_step(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        loss = method(*args, **kwargs)
        self._step_loss = (
            self._step_loss + loss.detach()
        )  # The trainer has divided it among the step's batches.
        return loss

    def _log(self, method: Callable[..., Any], logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        if "train_runtime" in logs:  # The summary comes just before the best checkpoint is loaded.
            self._leave()
        if logs.keys() & {"loss", "train_runtime"}:
            logs.update(self._stats())
        method(logs, *args, **kwargs)


def _follows_metric(scheduler: Any) -> bool:
    return any(kind.__name__ in ("GreedyLR", "ReduceLROnPlateau") for kind in type(scheduler).__mro__)


def _steps_per_epoch(loader: Any, args: Any) -> float:
    try:
        return max(1, math.ceil(len(loader) / int(args.gradient_accumulation_steps)))
    except TypeError:
        return math.inf


def _linked_steps(args: Any) -> int:
    """Return how many consecutive steps belong together, because TRL's online trainers reuse their rollouts."""
    batches = (getattr(args, "steps_per_generation", None) or 1) * getattr(args, "num_iterations", 1)
    return math.lcm(batches, args.gradient_accumulation_steps) // int(args.gradient_accumulation_steps)


def _calling_trainer() -> Any:
    """Return the trainer that is calling the callback, which it does not pass."""
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back) is not None:
        if isinstance(trainer := frame.f_locals.get("self"), Trainer):
            return trainer
    raise SwarmError(
        "SwarmCallback was not called by a transformers.Trainer", fix="use gossamer.Swarm in other loops"
    )


def _check_supported(trainer: Any) -> None:
    is_in_range = SpecifierSet(VERSIONS).contains(__version__, prereleases=True)
    if not is_in_range or not hasattr(trainer, "_run_epoch"):
        raise SwarmError(
            f"SwarmCallback does not work with transformers {__version__}",
            why="it depends on the structure of the Trainer's loop",
            fix=f"install a version that it supports: pip install 'transformers{VERSIONS}'",
        )
    if trainer.is_deepspeed_enabled:
        raise deepspeed_error()
    if trainer.args.device.type == "xla":
        raise xla_error()
    if trainer.get_tp_size() > 1:
        raise unsupported("tensor parallelism", "the ranks have different parts of a weight under one name")
    if trainer.state.is_hyper_param_search:
        raise SwarmError(
            "SwarmCallback does not work in a hyperparameter search",
            why="every trial would continue from the weights of the previous one",
            fix="search without the callback, and then train the swarm with the best values",
        )
