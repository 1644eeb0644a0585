"""Gives a restarted trainer its checkpoint and its weights. ``node.duties.supervision`` decides when to restart it."""

import contextlib
from dataclasses import replace
from functools import partial

from torch import Tensor

from gossamer.node.duties.supervision import Attach, keep_trainer_running
from gossamer.node.state.checkpoints import Checkpoint, Checkpoints
from gossamer.node.trainer.launcher import Launcher
from gossamer.node.trainer.link import Link
from gossamer.node.trainer.protocol import Restore, Skip
from gossamer.node.weights.mode import WeightsMode
from gossamer.training.inner.trainer import CheckpointError


async def supervise(mode: WeightsMode, launcher: Launcher) -> None:
    await keep_trainer_running(mode, launcher, partial(_load, mode, launcher))


async def _load(mode: WeightsMode, launcher: Launcher) -> Attach:
    """Start a trainer from the checkpoint."""
    link = await launcher.relaunch()
    mode.share_data()
    if mode.merge_host.held.lacks_initial_weights and mode.merger.head_record is None:
        mode.merge_host.held.set_initial_weights(await launcher.initial_weights())
    resumed, initial = await _restore_checkpoint(mode, launcher)
    # The node's counters are in heartbeats and merge weights, so they never go back.
    await launcher.move(Skip(mode.trainer.step, mode.trainer.tokens))
    return partial(_attach, mode, launcher, link, resumed, initial)


async def _attach(
    mode: WeightsMode, launcher: Launcher, link: Link, resumed: Checkpoint | None, initial: Tensor | None
) -> None:
    """Give the trainer the weights that the node holds, or else move those of its checkpoint to the last merge."""
    trainer, host = mode.trainer, mode.merge_host
    await trainer.between_steps(partial(trainer.attach, link))
    account = None if resumed is None else resumed.account_or_base(host.genesis)
    await host.live.replace_lost_weights(account, initial, launcher.begin_afresh)
    await trainer.between_steps(mode.exchanges.cancel_mixes)


async def _restore_checkpoint(
    mode: WeightsMode, launcher: Launcher
) -> tuple[Checkpoint | None, Tensor | None]:
    """Load the newest usable checkpoint, and return it without its state, which is larger than the model.

    Also return the initial weights if the checkpoint is based on them. The new trainer has them only until then.
    """
    checkpoints, host = Checkpoints(mode.node.runtime.disk), mode.merge_host
    checkpoint = await checkpoints.load()
    while checkpoint is not None:
        is_on_initial = checkpoint.based_on == host.genesis and host.shape.uses_updates(first=True)
        initial = await launcher.initial_weights() if is_on_initial else None
        with contextlib.suppress(CheckpointError):
            await launcher.move(Restore(), [checkpoint.state])
            return replace(checkpoint, state=b""), initial
        checkpoint = await checkpoints.load(below=checkpoint.serial)
    return None, None
