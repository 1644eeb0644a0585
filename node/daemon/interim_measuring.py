"""Measures the result of a long run a few times a day, and ends measurements that would delay a pause or a stop."""

from contextlib import suppress

import structlog
import trio
from msgspec.structs import replace

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.model_access import ModelAccess
from gossamer.node.daemon.result_recorder import ResultRecorder
from gossamer.node.estimates.time_remaining import result_steps
from gossamer.node.mode import Mode
from gossamer.node.model.requests import COMMANDS, StopMeasuring
from gossamer.node.node import Node
from gossamer.node.status import Phase

POLL_S, GIVE_WAY_S = 60.0, 0.5

log = structlog.get_logger()


async def end_commands_at_stop(node: Node[Mode], model: ModelAccess) -> None:
    """The last checkpoint would otherwise wait for a running ``eval`` or ``ballot new``."""
    await node.wait_stopping()
    with suppress(GossamerError):
        await model.ask(StopMeasuring(COMMANDS), type(None))


class InterimMeasurer:
    def __init__(self, node: Node[Mode], model: ModelAccess, results: ResultRecorder) -> None:
        self._node = node
        self._model = model
        self._results = results
        self._number = 0

    async def run(self) -> None:
        """With differential privacy, a node measures nothing by itself."""
        while self._results.measures_interim and not self._node.spec.privacy:
            await trio.sleep(POLL_S)
            if self._node.phase == Phase.TRAINING and not self._must_give_way and self._is_due():
                await self._attempt()

    @property
    def _must_give_way(self) -> bool:
        return self._node.is_stopping or self._node.pause.is_wanted

    def _is_due(self) -> bool:
        (tokens, trained_s), held_out_bytes = self._results.timed, self._model.facts.held_out_bytes
        if not (tokens and held_out_bytes) or self._model.facts.unit == "example":
            return False
        spec = self._node.spec
        estimate_s = result_steps(spec, held_out_bytes) * spec.step_tokens * trained_s / tokens
        return self._results.measurements.interim.is_due(trained_s, estimate_s)

    async def _attempt(self) -> None:
        """One that fails or gives way is paid for too, and is repeated after the usual interval."""
        began_s, step, weights = trio.current_time(), self._node.step, ""
        self._number += 1
        async with open_service_nursery() as nursery:
            nursery.start_soon(self._give_way, waiting := trio.CancelScope())
            with waiting:
                weights = await self._measure()
            if waiting.cancelled_caught:
                with suppress(GossamerError):
                    await self._model.ask(StopMeasuring(self._number), type(None))
        took_s, interim = trio.current_time() - began_s, self._results.measurements.interim
        interim = replace(interim, trained_s=self._results.timed[1], spent_s=interim.spent_s + took_s)
        await self._results.save_interim(
            replace(interim, weights=weights, step=step, took_s=took_s) if weights else interim
        )

    async def _measure(self) -> str:
        """Return the hash of the measured weights, or an empty string."""
        try:
            weights = await self._results.shared_weights()
            await self._results.record(weights, self._number)
        except GossamerError as error:
            log.warning("cannot measure the result so far", reason=error.what)
            return ""
        return weights.hash.hex()

    async def _give_way(self, waiting: trio.CancelScope) -> None:
        """The trainer can neither save its steps nor free the device while it measures."""
        while not self._must_give_way:  # noqa: ASYNC110 - a pause may also begin by the clock
            await trio.sleep(GIVE_WAY_S)
        waiting.cancel()
