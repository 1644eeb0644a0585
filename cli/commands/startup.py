"""What ``run`` and ``join`` show while they start a node: the next commands, progress, and a note for ``status``."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from typing import TYPE_CHECKING

from gossamer.cli.commands.hangups import heed_hangups
from gossamer.cli.common import Common

if TYPE_CHECKING:
    from gossamer.node.home.config import NodeConfig

LOADING = "loading the model"


class Start(contextlib.ExitStack):
    """A context manager around a node's whole process.

    ``trains``: False for a rendezvous, which starts at once. ``supervised``: a testnet's supervisor talks to the user.
    """

    def __init__(self, common: Common, config: NodeConfig, *, trains: bool, supervised: bool = False) -> None:
        from gossamer.node.home.startup_marker import StartNote

        super().__init__()
        self._common = common
        self._config = config
        self._explains = trains and not supervised
        self._began_unix_s = time.time()  # noqa: TID251 - another process computes the uptime from it
        self._note = self.enter_context(contextlib.closing(StartNote(common.home))) if trains else None

    def note(self, doing: str, *, peer: str = "", run_name: str = "") -> None:
        """Have ``gossamer status`` report what the process is ``doing``, until the node listens."""
        from gossamer.node.home.startup_marker import Starting

        if self._note is not None:
            self._note.write(
                Starting(
                    pid=os.getpid(),
                    name=self._config.name,
                    doing=doing,
                    began_unix_s=self._began_unix_s,
                    peer=peer,
                    run_name=run_name,
                )
            )

    def begin(self, peer: str, run_name: str = "") -> None:
        """The cheap checks have passed: start the log, name the commands that come next, and show progress."""
        from gossamer.node.daemon.monitoring.activity import ACTIVITY
        from gossamer.node.daemon.monitoring.logs import announce, log_progress, set_up_logging

        common, config = self._common, self._config
        self.note(LOADING, peer=peer, run_name=run_name)
        heed_hangups(set_up_logging(config, color=not common.no_color), config.log_file)
        if not self._explains or common.quiet:
            return
        invite, dashboard, top = (
            common.place.typed(f"gossamer {name}") for name in ("invite", "dashboard", "top")
        )
        rows = [
            ("invite", f"to let others join, type in another terminal: {invite}"),
            ("watch", f"in a browser: {dashboard}    in a terminal: {top}"),
        ]
        announce("next steps", rows, invite=invite, dashboard=dashboard)
        in_place = sys.stderr.isatty() and (config.log_format != "json" or config.log_file is not None)
        self.enter_context(ACTIVITY.shown(LOADING, log_progress, in_place=in_place))
