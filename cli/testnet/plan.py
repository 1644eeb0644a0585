"""What the command line hands to a testnet's supervisor."""

from dataclasses import dataclass
from pathlib import Path

import msgspec

from gossamer.cli.testnet.folder import supervisor_home
from gossamer.cli.views.advice import CommandTarget
from gossamer.training.data.parsing.columns import NO_COLUMNS, Columns
from gossamer.training.spec.run_spec import RunSpec


@dataclass(frozen=True, slots=True)
class LaunchPlan:
    """Everything that the supervisor needs to start the nodes."""

    folder: Path
    spec: RunSpec | None
    """None if the members run a ``program``."""
    nodes: int
    alone: int
    keep: bool
    kill_demo: bool
    fresh: bool
    base: Path | None = None
    data: Path | None = None
    """The path of the training data. Each node trains on its own part."""
    device: str | None = None
    """The device for all nodes. Without it, each node's settings decide."""
    columns: Columns = NO_COLUMNS
    mixed_data: tuple[Path, ...] = ()
    """The further sources of a mixture."""
    real_run: str = ""
    """The command that starts the same job outside a testnet."""
    alone_spec: RunSpec | None = None
    """The run as it is planned for one machine, if that differs from ``spec``."""
    estimate: str = ""
    """The command that estimates the job's worth on separate machines."""
    program: tuple[str, ...] = ()

    def save(self) -> None:
        """Leave this plan for a supervisor in the background."""
        _plan_file(self.folder).write_bytes(msgspec.json.encode(self, enc_hook=str))

    @classmethod
    def load(cls, folder: Path) -> LaunchPlan:
        return msgspec.json.decode(
            _plan_file(folder).read_bytes(), type=cls, dec_hook=lambda _, text: Path(text)
        )

    def adapt(self, text: str) -> str:
        return CommandTarget.for_testnet(self.folder).adapt(text)


def _plan_file(folder: Path) -> Path:
    return supervisor_home(folder).data_folder / "launch.json"
