"""Finds the codes in what an organiser saves: chats, mail with its attachments, and zip files of those."""

import email
import email.policy
import io
import re
import zipfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

from gossamer.cli.ballot.codes import Found, codes_in
from gossamer.cli.ballot.inputs import DOCUMENTS, read_bytes
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes
from gossamer.common.user_text import decode_sample
from gossamer.training.data.read_report import printable_name

FILE_BYTES_MAX, UNPACKED_TIMES_MAX, DEPTH_MAX = 32 << 20, 4, 3
CODES_MAX = 100_000
_FIX = "export the chat without media, split it, or save it as plain text"
_MAIL_HEADER = re.compile(rb"(?:From .*\n)?(?:[\w-]+:.*\n(?:[ \t].*\n)*+)*?(?i:content-t[\w-]+):")


@dataclass
class Replies:
    found: list[tuple[str, Found]] = field(default_factory=list)
    """The codes, with the names of their files."""
    unread: list[tuple[str, str]] = field(default_factory=list)
    """The files that cannot be read, with the reasons."""
    without_code: list[str] = field(default_factory=list)
    _bytes_left: int = 0

    @classmethod
    def read(cls, paths: Sequence[Path]) -> Replies:
        """Raises GossamerError."""
        replies = cls()
        for path in paths:
            for file in sorted(filter(Path.is_file, path.rglob("[!.]*"))) if path.is_dir() else [path]:
                replies._add(printable_name(file), file)
        return replies

    def _add(self, name: str, file: Path) -> None:
        before, self._bytes_left = (len(self.found), len(self.unread)), UNPACKED_TIMES_MAX * FILE_BYTES_MAX
        try:
            for where, text in self._texts(name, read_bytes(file, FILE_BYTES_MAX, _FIX), DEPTH_MAX):
                self.found += (
                    (where, each) for each in islice(codes_in(text), CODES_MAX + 1 - len(self.found))
                )
        except GossamerError as error:
            if not file.exists():
                raise
            self.unread.append((name, f"{error.why}; {error.fix}"))
        if len(self.found) > CODES_MAX:
            raise GossamerError(
                f"{name} has too many codes", why=f"at most {CODES_MAX:,} are read", fix="leave it out"
            )
        if (len(self.found), len(self.unread)) == before:
            self.without_code.append(name)

    def _texts(self, name: str, data: bytes, depth: int) -> Iterator[tuple[str, str]]:
        unpack = self._zipped if data.startswith(b"PK\3\4") else _mailed if _MAIL_HEADER.match(data) else None
        if data.startswith(DOCUMENTS) and not (unpack and depth):
            self.unread.append((name, "it is a document or an archive; save its text as a .txt file"))
        elif not (unpack and depth):
            yield name, decode_sample(data)
        else:
            try:
                for inner, content in unpack(data):
                    yield from self._texts(f"{name}, {printable_name(inner)}", content, depth - 1)
            except Exception as error:  # Each kind of compression and each header has errors of its own.
                self.unread.append((name, f"it cannot be unpacked: {printable_name(str(error))}; {_FIX}"))

    def _zipped(self, data: bytes) -> Iterator[tuple[str, bytes]]:
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            for member in archive.infolist():
                self._bytes_left -= member.file_size
                if self._bytes_left < 0:
                    raise ValueError(f"it grows beyond {format_bytes(UNPACKED_TIMES_MAX * FILE_BYTES_MAX)}")
                with archive.open(member) as file:
                    yield member.filename, file.read(member.file_size)


def _mailed(data: bytes) -> Iterator[tuple[str, bytes]]:
    """Yield the subjects, texts and attachments of one mail, or of a mailbox."""
    for number, source in enumerate(filter(None, re.split(rb"(?m)^From .*\n(?=[\w-]+:)", data)), 1):
        mail = email.message_from_bytes(source, policy=email.policy.default)
        yield f"mail {number} subject", str(mail.get("subject", "")).encode(errors="replace")
        for part in mail.walk():
            if isinstance(content := part.get_payload(decode=True), bytes):
                yield f"mail {number} {part.get_filename('text')}", content
