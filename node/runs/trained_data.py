"""Remembers what data a node has trained a run on, which the run spec does not say."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import msgspec
import trio

from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import HASHED_JSON, StoredFile
from gossamer.training.models.templates.prompt_style import PromptStyle
from gossamer.training.spec.pretraining import is_pretraining
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec

POLL_S = 1.0


class TrainedData(msgspec.Struct, frozen=True):
    digest: str = ""
    """Empty if the node has taken no step, or only with a release that did not store it."""
    has_conversations: bool = False
    prompt_style: PromptStyle | None = None

    def is_chat_run(self, spec: RunSpec) -> bool:
        """If the data is unknown, the records of a fine-tune are assumed to be conversations."""
        may_have_chats = isinstance(spec.data, JsonlDataSpec) and not is_pretraining(spec)
        return self.has_conversations or (may_have_chats and not self.digest)


FILE = StoredFile("trained-data.json", TrainedData, HASHED_JSON)


async def read_trained_data(disk: Disk) -> TrainedData:
    return await FILE.load(disk) or TrainedData()


@dataclass(frozen=True, slots=True)
class DataRecorder:
    """Stores the ``current`` data once the node's ``step`` has passed the one at which it resumed."""

    disk: Disk
    current: Callable[[], TrainedData]
    resumed_step: int
    step: Callable[[], int]

    @property
    def has_only_resumed(self) -> bool:
        return self.resumed_step > 0 and self.step() <= self.resumed_step

    async def has_changed(self) -> bool:
        """Return whether the stored steps are known to have used other data."""
        digest = self.current().digest
        return bool(digest) and (await read_trained_data(self.disk)).digest not in ("", digest)

    async def run(self) -> None:
        while not await self.record():  # noqa: ASYNC110 - the node has no event for its steps
            await trio.sleep(POLL_S)

    async def record(self) -> bool:
        """Return False if there is no new step yet."""
        if self.step() <= self.resumed_step:
            return False
        with suppress(OSError):  # The node reports a full disk by itself.
            await FILE.write(self.disk, self.current())
        return True
