"""The settings of commands that plan a run or read data without starting a node."""

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer

from gossamer.cli.common import CommandContext
from gossamer.cli.inputs.data_options import ColumnsOption
from gossamer.node.home.config import ConfigError, NodeConfig
from gossamer.node.home.config_file import load_config
from gossamer.training.data.parsing.columns import Columns

DeviceOption = Annotated[
    str | None,
    typer.Option(
        "--device",
        metavar="DEVICE",
        help="Device to plan for, such as cpu or cuda:1. Defaults to the device setting.",
    ),
]
ThreadsOption = Annotated[
    int | None, typer.Option("--threads", metavar="N", help="Number of CPU threads to time a step with.")
]


@dataclass(frozen=True, kw_only=True)
class PlanningFlags:
    """The options of ``run`` that also affect a plan."""

    columns: ColumnsOption = None
    device: DeviceOption = None
    threads: ThreadsOption = None

    def given(self) -> dict[str, object]:
        flags = {"columns": str(self.columns or "") or None, "device": self.device, "threads": self.threads}
        return {key: value for key, value in flags.items() if value is not None}

    def load(self, common: CommandContext, remembered: Mapping[str, object] = {}) -> NodeConfig:
        """Return the settings that a node would have with these options. Raises ConfigError for a bad option."""
        flags = {**remembered, **self.given()}
        from_flags = load_config(Path(os.devnull), {}, flags).config
        try:
            return load_config(common.home.config_file, os.environ, flags).config
        except ConfigError as error:  # The spec may be meant for other machines.
            common.warn(f"warning  planning with the default settings: {error.what}\nfix      {error.fix}")
            return from_flags

    def for_run(self) -> list[str]:
        """Return the options with which ``run`` uses the hardware that was planned for."""
        words = [] if self.device is None else ["--device", self.device]
        return words if self.threads is None else [*words, "--threads", str(self.threads)]


def data_settings(file: Path, columns: Columns | None = None) -> NodeConfig:
    """Return the default settings, with ``columns`` and the user's ``plain_completions``."""
    plain = False
    with contextlib.suppress(ConfigError):  # A node reports broken settings when it starts.
        plain = load_config(file, os.environ).config.plain_completions
    return NodeConfig(columns=tuple(str(columns).split(",")) if columns else (), plain_completions=plain)
