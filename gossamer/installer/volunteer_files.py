"""What an organiser sends to volunteers: a page, and a file for each system."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from gossamer.common.errors import GossamerError
from gossamer.common.private_file import write_atomically
from gossamer.installer import scripts
from gossamer.installer.installation import Source
from gossamer.installer.sources import for_system

PAGE = "READ-ME.txt"
FILES: dict[scripts.System, str] = {
    "windows": "join-windows.cmd",
    "mac": "join-mac.sh",
    "linux": "join-linux.sh",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Invitation:
    name: str
    invite: str
    is_secret: bool
    options: Sequence[str]
    """What joining needs besides the invite."""
    expires: str | None
    source: Source
    release: str
    about: Sequence[str] = ()
    """Who runs it and why."""

    def write(self, folder: Path) -> list[Path]:
        """Write private files, because they contain the invite. Raises GossamerError."""
        files = {folder / name: content for name, content in self._files().items()}
        try:
            folder.mkdir(parents=True, exist_ok=True)
            for file, content in files.items():
                write_atomically(file, content)
        except OSError as error:
            raise GossamerError(
                f"cannot write into {folder}: {error.strerror}", fix="name another folder: --files FOLDER"
            ) from error
        return list(files)

    def _files(self) -> dict[str, bytes]:
        joining = {
            name: scripts.joining(
                system, for_system(self.source, system), self.invite, self.options, self.about
            )
            for system, name in FILES.items()
        }
        return {PAGE: self._page().encode()} | joining

    def _page(self) -> str:
        validity = [
            f"The file lets you join until {self.expires}." if self.expires else "",
            "Anyone who has it can join, so do not pass it on." if self.is_secret else "",
        ]
        template = Path(__file__).with_name("volunteers.txt").read_text("utf-8")
        return template.format(
            name=self.name,
            about="".join(f"\n{line}\n" for line in self.about),
            release=self.release,
            address=self.source.address,
            validity=" ".join(validity).strip(),
        )
