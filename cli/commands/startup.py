"""Startup output of ``run`` and ``join``: suggested commands, progress, and the marker that ``status`` reads."""

import contextlib
import os
import sys
import time
from functools import partial

from msgspec.structs import replace

from gossamer.cli.commands.hangups import handle_sighup
from gossamer.cli.common import CommandContext
from gossamer.node.daemon.monitoring import logs
from gossamer.node.daemon.monitoring.activity import ACTIVITY, STALLED_START_S
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.startup_marker import StartupInfo, StartupMarker

LOADING = "loading the model"


class StartupReporter(contextlib.ExitStack):
    """A context manager that reports startup progress. It stays open until the node exits.

    ``trains`` is false for a rendezvous, which starts immediately. ``supervised`` is true in a testnet, where
    the supervisor informs the user instead.
    """

    def __init__(
        self, common: CommandContext, config: NodeConfig, *, trains: bool, supervised: bool = False
    ) -> None:
        super().__init__()
        self._common = common
        self._config = config
        self._explains = trains and not supervised
        self._has_log = False
        now_unix_s = time.time()  # noqa: TID251 - another process computes the uptime from it
        self._info = StartupInfo(pid=os.getpid(), name=config.name, doing="", began_unix_s=now_unix_s)
        self._marker = self.enter_context(contextlib.closing(StartupMarker(common.home))) if trains else None
        self._report_to_systemd()

    def _report_to_systemd(self) -> None:
        from gossamer.node.daemon.process.service_manager import ServiceManager  # It imports trio.

        manager = ServiceManager(os.environ, pid=os.getpid())
        ACTIVITY.on_change = partial(manager.report_starting, timeout_s=STALLED_START_S)
        self.callback(setattr, ACTIVITY, "on_change", None)

    def note(self, doing: str, *, peer: str = "", run_name: str = "") -> None:
        """Make ``gossamer status`` report ``doing`` until the node opens its control socket."""
        if self._marker is not None:
            self._marker.write(replace(self._info, doing=doing, peer=peer, run_name=run_name))

    def open_log(self) -> None:
        if self._has_log:
            return
        self._has_log = True
        common, config = self._common, self._config
        details = common.home.logs_folder / "node.log" if self._explains and not common.json else None
        sink = logs.set_up_logging(
            config, color=not common.no_color, details=details, adapt_commands=common.target.adapt
        )
        handle_sighup(sink, config.log_file)

    def begin(self, start: NodeStart, peer: str) -> None:
        """Suggest the next commands and show progress. Call this after the cheap checks have passed."""
        common, config = self._common, start.config
        doing = LOADING if config.train else "starting"
        self.note(doing, peer=peer, run_name=start.spec.name if start.spec else "")
        self.open_log()
        if not self._explains or common.quiet:
            return
        invite, dashboard, top = (
            common.target.adapt(f"gossamer {name}") for name in ("invite", "dashboard", "top")
        )
        rows = [
            ("invite", f"to let others join, type in another terminal: {invite}"),
            ("watch", f"in a browser: {dashboard}    in a terminal: {top}"),
        ]
        # Brief output suggests these once the node is up.
        logs.announce("next steps", rows, brief=[], invite=invite, dashboard=dashboard)
        in_place = sys.stderr.isatty() and (config.log_format != "json" or config.log_file is not None)
        self.enter_context(ACTIVITY.shown(doing, logs.log_progress, in_place=in_place))
