"""What a testnet tells a user's program, so that the unchanged program becomes one of its members."""

import contextlib
import threading
from collections.abc import Mapping
from functools import cache

import msgspec
import psutil

VARIABLE = "_GOSSAMER_TESTNET"


class TestnetMember(msgspec.Struct, frozen=True):
    """These values override the arguments of ``Swarm``."""

    __test__ = False

    home: str
    invites: str
    """The folder in which the founder leaves the invite to each of the program's runs."""
    is_founder: bool
    supervisor: int
    settings: dict[str, str]

    @classmethod
    def of(cls, environ: Mapping[str, str]) -> TestnetMember | None:
        return msgspec.json.decode(environ[VARIABLE], type=cls) if VARIABLE in environ else None

    def as_environment(self) -> dict[str, str]:
        return {VARIABLE: msgspec.json.encode(self).decode()}


@cache
def end_with_process(pid: int) -> None:
    """Send this process SIGTERM once process ``pid`` has ended, so that a testnet leaves no orphans."""

    def watch() -> None:
        with contextlib.suppress(psutil.NoSuchProcess):
            psutil.Process(pid).wait()
        psutil.Process().terminate()

    threading.Thread(target=watch, name="testnet watch", daemon=True).start()
