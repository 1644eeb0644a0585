"""A repeatable event that wakes tasks when shared state changes."""

import trio


class ChangeNotifier:
    """Wakes all tasks that are currently waiting. A task that starts waiting later waits for the next change."""

    def __init__(self) -> None:
        self._changed = trio.Event()

    def notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def wait(self) -> None:
        await self._changed.wait()
