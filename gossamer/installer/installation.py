"""The folder that the install scripts fill. It imports only the standard library.

Each version has its own environment, which never changes once it is complete. The commands in ``bin`` start the
current one, so an update touches nothing that a running node uses, and takes effect only if it has succeeded.
"""

import json
import sys
from dataclasses import asdict, dataclass
from pathlib import Path

COMMAND, RESTARTER = "gossamer", "gossamer-restarter"
SOURCE_FILE = "source.json"
"""It is written last, so it also marks an environment as complete."""


@dataclass(frozen=True, slots=True)
class Source:
    """Where a version comes from."""

    address: str
    """The URL or path of a repository or a wheel."""
    version: str = ""
    """In a repository, a commit, tag or branch. Empty stands for the newest commit."""

    @property
    def is_wheel(self) -> bool:
        return self.address.endswith(".whl")

    def write(self, environment: Path) -> None:
        (environment / SOURCE_FILE).write_text(json.dumps(asdict(self)), "utf-8")

    @classmethod
    def read(cls, environment: Path) -> Source:
        return cls(**json.loads((environment / SOURCE_FILE).read_text("utf-8")))


@dataclass(frozen=True, slots=True)
class Installation:
    root: Path

    @classmethod
    def of_this_program(cls) -> Installation | None:
        """Return None if Gossamer was installed in another way."""
        environment = Path(sys.prefix)
        return cls(environment.parents[1]) if (environment / SOURCE_FILE).exists() else None

    @property
    def versions(self) -> Path:
        return self.root / "versions"

    @property
    def current_file(self) -> Path:
        """It names the current environment, and is written only when that changes."""
        return self.root / "current"

    def current(self) -> Path | None:
        return self.versions / self.current_file.read_text("utf-8") if self.current_file.exists() else None

    def command(self, name: str = COMMAND) -> Path:
        return self.root / "bin" / program_in(self.root, name).name


def program_in(environment: Path, name: str) -> Path:
    return environment / (f"Scripts/{name}.exe" if sys.platform == "win32" else f"bin/{name}")


def repair_command() -> str | None:
    """Return the command that installs this version again, with the PyTorch that now suits the machine, if any."""
    if Installation.of_this_program() is None:
        return None
    version = Source.read(Path(sys.prefix)).version
    return f"gossamer update --to {version}" if version else "gossamer update"
