"""Stores the options of a start before anything else of its run, so that no interruption can lose a limit."""

import contextlib
from types import TracebackType
from typing import TYPE_CHECKING, Self

import structlog
from msgspec.structs import replace

from gossamer.common.errors import GossamerError, leaves
from gossamer.common.system import files, shell
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.runs.past_runs import past_run
from gossamer.node.runs.run_options import OPTIONS_FILE, RunOptions, has_been_up, write_options

if TYPE_CHECKING:
    from gossamer.node.daemon.context import DaemonContext

log = structlog.get_logger()


class OptionsKeeper:
    """If the block fails before the node is up, only the options that the error blames are given up."""

    def __init__(self, start: NodeStart) -> None:
        self._start, self._home = start, start.home
        self._unproven: dict[bytes, RunOptions] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: TracebackType | None) -> None:
        errors = leaves(error) if error else ()
        if refusal := next((each for each in errors if isinstance(each, GossamerError)), None):
            for run, options in self._unproven.items():
                with contextlib.suppress(OSError):
                    self._give_up(run, options, refusal)

    def store(self, run: bytes | None) -> None:
        """Raises GossamerError."""
        if run is None or (options := self._start.to_remember) is None or run in self._unproven:
            return
        if lost := options.unstorable:
            log.warning("these options are not UTF-8, so repeat them to resume", options=", ".join(lost))
        with self._home.lock(), self._home.translate_errors():
            options = replace(options.without(*lost), has_been_up=has_been_up(self._home, run))
            write_options(self._home, run, options)
        self._unproven[run] = options

    def confirm(self, context: DaemonContext) -> None:
        """Call it once the node is up."""
        options, self._unproven = self._unproven.get(run := context.start.run_id), {}
        if options is not None:
            try:
                write_options(self._home, run, replace(options.lasting_in(context.spec), has_been_up=True))
            except OSError as error:
                log.info("the run is not marked as started", why=str(error))

    def _give_up(self, run: bytes, options: RunOptions, refusal: GossamerError) -> None:
        file = self._home.run_folder(run) / OPTIONS_FILE
        if not options.has_been_up and past_run(self._home, run) is None:
            files.delete(file)
            file.parent.rmdir()  # It stays if it has a key.
        elif refusal.settings:
            earlier = {key: option for key, option in self._start.earlier.items() if key in refusal.settings}
            options = replace(options, settings=options.without(*refusal.settings).settings | earlier)
            past = past_run(self._home, run)
            write_options(self._home, run, options.lasting_in(past.spec) if past else options)
            if "epsilon" in earlier:  # No option removes it.
                refusal.fixes.append(f"and forget the run's options: {shell.remove_file(file)}")
