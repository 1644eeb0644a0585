"""Finds the node in a home, or starts one, for a user's program."""

import contextlib
import os
import re
import subprocess
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
import psutil
import trio

from gossamer.common.errors import GossamerError, InviteError
from gossamer.common.processes import final_error, module_command, module_environment
from gossamer.common.system import shell
from gossamer.common.system.processes import DETACHED
from gossamer.loop.errors import log
from gossamer.node.daemon.control.socket import ControlError, NoDaemon, Stop, call
from gossamer.node.home.config_file import ENVIRONMENT_PREFIX, load_config
from gossamer.node.home.folder import SPEC_FILE, AlreadyRunning, Home
from gossamer.node.home.testnet_member import TestnetMember, end_with_process
from gossamer.node.model.loop_successor import succeed_loop
from gossamer.node.params import Params
from gossamer.node.planning.founder import with_founder
from gossamer.node.runs.past_runs import PastRun, past_run, past_runs
from gossamer.node.runs.successors import successor_of
from gossamer.node.status import NodeStatus
from gossamer.node.trainer.protocol import News
from gossamer.p2p.identity.invite import Invite
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.run_spec import NAME_PATTERN, RunSpec, canonical_bytes, parse_run_spec, run_id

FOR_PROGRAM = "--for-program"
START_S = 600.0
"""A node gives up looking for a swarm sooner, and says why."""
STOP_S = 60.0
POLL_S = 0.05
STARTS_MAX = 4
LOG_BYTES_MAX = 16 << 20
EXIT_TAKEN = 5

_testnet_runs: dict[str, int] = {}


class NodeLauncher:
    """``where`` is an invite, a run id or a run's name. ``settings`` override config.toml. Raises GossamerError."""

    run: bytes

    def __init__(
        self,
        where: str,
        home: str | os.PathLike[str] | None,
        settings: Mapping[str, object],
        *,
        private: bool | None,
    ) -> None:
        self.testnet = testnet = TestnetMember.of(os.environ)
        if testnet is not None:
            end_with_process(testnet.supervisor)
            # Runs are matched by their order, because a program may name its run after the time.
            name = f"testnet-{_testnet_runs.setdefault(where, len(_testnet_runs) + 1)}"
            self._invite_file = Path(testnet.invites, name)
            where = name if testnet.is_founder else _wait_for_invite(self._invite_file)
            home, settings, private = testnet.home, {**settings, **testnet.settings}, None
        self.home = Home.locate(None if home is None else Path(home), os.environ)
        self._home_option = [] if home is None else ["--home", str(self.home.data_folder)]
        self._where = where.strip()
        self._private = private
        self._has_moved = False
        self._environment = module_environment() | {
            ENVIRONMENT_PREFIX + key.upper(): _as_text(value)
            for key, value in settings.items()
            if value is not None
        }
        loaded = load_config(self.home.config_file, self._environment)
        self._config = loaded.config
        self.wait_for = loaded.config.wait_for
        self._has_default_port = loaded.may_change_port
        self.log_file = self.home.logs_folder / "node.log"
        self._process: subprocess.Popen[bytes] | None = None
        self.is_named = re.fullmatch(NAME_PATTERN, self._where) is not None

    @property
    def start_over(self) -> str:
        return f"To start over, {'add --fresh' if self.testnet else 'use a new name'}"

    def adapt_commands(self, text: str) -> str:
        """Make the commands that ``text`` suggests refer to this home."""
        option = shell.join(self._home_option)
        if option in text:
            return text
        return re.sub(r"(?<=: )gossamer(?= [a-z])", lambda _: f"gossamer {option}", text)

    def find_run(self) -> RunSpec | None:
        """Set ``run`` and return its spec, or return None for a name that no run in this home has."""
        if self.is_named:
            runs = sorted(past_runs(self.home), key=lambda past: past.id != self.home.remembered_run())
            named = [past.id for past in runs if past.spec.name == self._where and past.spec.is_custom]
            if not named:
                return None
            self.run = named[0]
        elif re.fullmatch("[0-9a-f]{64}", self._where):
            self.run = bytes.fromhex(self._where)
        elif ":" in self._where:
            self.run = Invite.parse(self._where, now_unix_s=0).run
        else:
            raise InviteError(
                f"{self._where[:80]!r} is not an invite, a run id or a name for a run",
                why="a name has up to 48 lowercase letters, digits, dots, dashes and underscores",
                fix=['use a name such as "my-run"', "or the line that a member gets from: gossamer invite"],
            )
        past = past_run(self.home, self.run)
        if past is not None and past.spec.is_closed and past.spec.is_custom:
            return self._follow(past)
        return past.spec if past else parse_run_spec(self.ask_when_up("spec")["toml"])

    def _follow(self, closed: PastRun) -> RunSpec:
        if successor := successor_of(self.home, closed):
            spec = successor.spec
        else:
            spec = _in_thread(trio.run, succeed_loop, self.home, closed)
            log.warning(
                "the run %s has the rules of an earlier version, so it goes on as a new run with its weights and its"
                " step. Its members must all update, and newcomers need a new invite",
                spec.name,
            )
        self.run, self._has_moved = run_id(spec), True
        return spec

    def create_run(self, new_spec: Callable[[str], RunSpec]) -> RunSpec:
        spec = new_spec(self._where)
        spec = for_strangers(spec) if self._config.public else with_founder(self.home, spec)
        self.run = run_id(spec)
        self.home.create()
        if self._private is not False and not self._config.public:
            SwarmKey.generate().store(self.home.swarm_key_file(self.run))
        with self.home.translate_errors():
            self.run_folder.mkdir(mode=0o700, exist_ok=True)
            (self.run_folder / SPEC_FILE).write_bytes(canonical_bytes(spec))
        return spec

    @property
    def run_folder(self) -> Path:
        return self.home.run_folder(self.run)

    @property
    def is_open_unasked(self) -> bool:
        """Whether anyone may join a named run, although the program has not asked for that."""
        has_chosen = self._private is False or self._config.public or self._config.allow
        return self.is_named and not (has_chosen or self.home.swarm_key_file(self.run).exists())

    def leave_invite(self) -> None:
        """Let the other members of a testnet join, if this is its founder."""
        if self.is_named and not self._invite_file.exists():
            self._invite_file.parent.mkdir(mode=0o700, exist_ok=True)
            (unfinished := self._invite_file.with_suffix(".part")).write_text(
                self.ask("invite")["invite"], "utf-8"
            )
            unfinished.replace(self._invite_file)

    def stored_spec(self) -> RunSpec | None:
        return past.spec if (past := past_run(self.home, self.run)) else None

    def ask(self, method: str, params: Params | None = None) -> dict[str, Any]:
        answer: dict[str, Any] = _in_thread(call, self.home.control_socket, method, params)
        return answer

    def ask_news(self) -> News:
        return News.of(msgspec.convert(self.ask("status"), NodeStatus))

    def ask_when_up(self, method: str, params: Params | None = None) -> dict[str, Any]:
        """Like ``ask``, but first start the run's node if it is not running, and wait until it can answer."""
        deadline_s, starts = time.perf_counter() + START_S, 0
        while time.perf_counter() < deadline_s:
            if self._needs_start(may_retry=starts < STARTS_MAX, is_first=not starts):
                starts += 1
                self._start()
            with contextlib.suppress(NoDaemon):
                try:
                    if self._is_in_run(self.ask("status")):
                        return self.ask(method, params)
                except ControlError as error:
                    if error.code not in ("NoDaemon", "Gone"):
                        raise
            time.sleep(POLL_S)
        raise GossamerError(
            f"the node did not start within {START_S:.0f} s", fix=f"read its log: {self.log_file}"
        )

    def _is_in_run(self, status: dict[str, Any]) -> bool:
        """Return whether this node can be used. Stop a node that only lingers after a program of another run."""
        if status["run_id"] == self.run.hex():
            return bool(status["phase"] != "stopping")
        if status["phase"] == "idle" and _was_started_by_program(status["pid"]):
            self.ask("stop", Stop())
        elif status["phase"] != "stopping":
            raise AlreadyRunning(
                f"the node in this home is in another run, {status['run_name']}",
                why="a home is one member of one run at a time",
                fix=["stop it: gossamer stop", 'or use another home: gossamer.Swarm(..., home="PATH")'],
            )
        return False

    def _needs_start(self, *, may_retry: bool, is_first: bool) -> bool:
        """Return whether to start a node now. Raises the error of a node that this call has started."""
        process = self._process
        if (process is not None and process.poll() is None) or self.home.lock_holder() is not None:
            return False
        if process is None or is_first:
            return True
        if process.returncode == EXIT_TAKEN and self._has_default_port and may_retry:
            return True  # The node would have found a port, so another process held the home for a moment.
        raise self._last_error(process.returncode)

    def _start(self) -> None:
        self.home.create()
        arguments = ["run", "--run", self.run.hex(), *(["--private"] if self._private else [])]
        if not (self.is_named or self._has_moved or (self._has_expired() and self.stored_spec())):
            arguments = ["join", "-"]  # An invite may be secret, and every user can see a command line.
        if self._process is None:
            log.info("starting a node; its log is %s", self.log_file)
        with self.home.translate_errors():
            is_large = self.log_file.exists() and self.log_file.stat().st_size > LOG_BYTES_MAX
            with self.log_file.open("wb" if is_large else "ab") as output:
                self._process = subprocess.Popen(  # noqa: S603
                    [*module_command("gossamer"), *self._home_option, "--json", *arguments, FOR_PROGRAM],
                    stdin=subprocess.PIPE,
                    stdout=output,
                    stderr=output,
                    env=self._environment,
                    **DETACHED,  # Ctrl-C is for the program, which then leaves through its node.
                )
        assert self._process.stdin is not None
        with contextlib.suppress(OSError), self._process.stdin as pipe:
            pipe.write(f"{self._where}\n".encode())

    def _has_expired(self) -> bool:
        expires = Invite.parse(self._where, now_unix_s=0).expires_unix_s if ":" in self._where else None
        return expires is not None and expires <= time.time()  # noqa: TID251 - an invite has a wall-clock time

    def _last_error(self, code: int) -> GossamerError:
        if code == 0:
            return GossamerError("the node was stopped as it started", fix="start the program again")
        return final_error(self.log_file) or GossamerError(
            f"the node exited with code {code} as it started", fix=f"read its log: {self.log_file}"
        )

    def wait_stopped(self) -> None:
        """Wait until a node that is stopping has written its checkpoint and released the home."""
        deadline_s = time.perf_counter() + STOP_S
        while self.home.lock_holder() is not None and time.perf_counter() < deadline_s:
            time.sleep(POLL_S)
        if self._process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(max(0.0, deadline_s - time.perf_counter()))


def _wait_for_invite(file: Path) -> str:
    deadline_s = time.perf_counter() + START_S
    while not file.exists():
        if time.perf_counter() > deadline_s:
            raise GossamerError(
                f"the testnet's first member has started no run within {START_S:.0f} s",
                fix="read its log: gossamer testnet logs 1",
            )
        time.sleep(POLL_S)
    return file.read_text("utf-8")


def _in_thread[T](work: Callable[..., T], *arguments: object) -> T:
    """Keep an event loop away from the program's signal handlers, and from its own event loop."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(work, *arguments).result()


def _as_text(value: object) -> str:
    if isinstance(value, list | tuple):
        return ",".join(map(str, value))
    return str(value).lower() if isinstance(value, bool) else str(value)


def _was_started_by_program(pid: int) -> bool:
    try:
        return FOR_PROGRAM in psutil.Process(pid).cmdline()
    except psutil.Error:
        return False
