"""``gossamer data sample``: conversations for a first fine-tune."""

import json
from pathlib import Path
from typing import Annotated

import typer

from gossamer.cli.common import CommandContext, parse_path
from gossamer.common.errors import GossamerError
from gossamer.common.system import shell
from gossamer.training.data.sample_chats import FIRST_QUESTION, sample_chats

SMALL_MODEL = "distilbert/distilgpt2"


def sample(
    common: CommandContext,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="JSON Lines file to create.", parser=parse_path)
    ] = Path("chats.jsonl"),
) -> None:
    """Write sample conversations, to try a fine-tune without data of your own.

    They teach a model to answer as the keeper of an imaginary lighthouse. An existing file is never overwritten.
    """
    if file.suffix.lower() != ".jsonl":
        raise typer.BadParameter("the name must end in .jsonl, such as chats.jsonl", param_hint="FILE")
    chats = sample_chats()
    _create(file, "".join(json.dumps({"messages": messages}) + "\n" for messages in chats).encode())
    lines = [
        f"written  {file}: {len(chats):,} conversations with a lighthouse keeper",
        common.target.adapt(f"next     gossamer run --model {SMALL_MODEL} --data {shell.quote(str(file))}"),
        common.target.adapt(f"then     gossamer chat {shell.quote(FIRST_QUESTION)}"),
    ]
    common.print({"path": str(file), "conversations": len(chats)}, "\n".join(lines))


def _create(file: Path, content: bytes) -> None:
    """Write a new file. Repeating the command is not an error. Raises GossamerError."""
    try:
        if file.is_file() and file.stat().st_size == len(content) and file.read_bytes() == content:
            return
        with file.open("xb") as opened:
            opened.write(content)
    except FileExistsError as error:
        raise GossamerError(
            f"{file} already exists",
            why="it may hold your own data, so it was left as it is",
            fix="choose another name: gossamer data sample NAME.jsonl",
        ) from error
    except OSError as error:
        raise GossamerError(
            f"cannot write {file}",
            why=str(error.strerror),
            fix="choose an existing folder that you can write to",
        ) from error
