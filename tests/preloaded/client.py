"""Starts Gossamer's processes from a fork server, because imports are most of what a tiny node computes. Linux only.

Such a process has its own streams, environment, working directory and network namespace, and takes signals as usual.
Unlike a fresh one, it is not the caller's child, has all libraries loaded, and shares the server's hash seed.
"""

import contextlib
import inspect
import os
import select
import socket
import subprocess
import sys
import threading
from itertools import takewhile
from pathlib import Path
from subprocess import Popen

import msgspec
import psutil

PYTHON = sys.executable
"""Some tests replace ``sys.executable`` with a broken program, which must really start."""
REQUEST_BYTES_MAX = 1 << 17
COMMAND_LINE_ROOM = " " * 4096
"""An argument of the server, which leaves room for the command lines of its processes."""
SERVER_SETTINGS = {
    "PYTHONPATH": str(Path(__file__).parents[2]),
    "OMP_NUM_THREADS": "1",  # Thread pools do not survive a fork.
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",  # A node sets this before it imports transformers.
}


class Request(msgspec.Struct):
    """It comes with the descriptors of the three standard streams and of the network namespace."""

    command: list[str]
    environment: dict[str, str]
    folder: str
    new_session: bool
    caller: int


def shared_server(folder, owner):
    """Return the address of the server in ``folder``. The first caller starts it. It ends with ``owner``, a pid."""
    address = f"{folder}/fork"
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"{address}-{os.getpid()}")
        listener.listen()
        with contextlib.suppress(FileExistsError):
            os.link(listener.getsockname(), address)
            _start_server(listener.fileno(), folder, owner)
    return address


def _start_server(listener, folder, owner):
    """Its streams are pipes, because Python would otherwise take those of its processes for seekable."""
    command = [PYTHON, "-P", "-m", "tests.preloaded.server", str(listener), str(owner), COMMAND_LINE_ROOM]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with Popen(command, cwd=folder, env=os.environ | SERVER_SETTINGS, pass_fds=[listener], **pipes):
        pass  # The server moves to the background at once.


def popen_through(address):
    """Return a replacement for ``subprocess.Popen`` that uses the server at ``address``."""
    return type("Popen", (ForkedProcess,), {"address": address})


class ForkedProcess(Popen):
    """Only ``python -m MODULE`` and ``python FILE.py`` are forked, and only if they do not log their imports."""

    _monitor = None

    def _execute_child(self, *arguments):
        options = inspect.signature(super()._execute_child).bind(*arguments).arguments
        namespace, command = _split_namespace(self.args)
        environment = dict(os.environ if options["env"] is None else options["env"])
        if options["preexec_fn"] or "PYTHONPROFILEIMPORTTIME" in environment or not _can_fork(command):
            super()._execute_child(*arguments)
            return
        request = Request(
            command=command,
            environment=environment,
            folder=os.path.abspath(options["cwd"] or "."),
            new_session=options["start_new_session"],
            caller=os.getpid(),
        )
        given = options["p2cread"], options["c2pwrite"], options["errwrite"]
        streams = [number if stream == -1 else stream for number, stream in enumerate(given)]
        with open(namespace) as network:
            self._fork(request, [*streams, network.fileno()])
        self._close_pipe_fds(*(options[name] for name in inspect.signature(self._close_pipe_fds).parameters))

    def _fork(self, request, descriptors):
        self._reading = threading.Lock()
        self._monitor = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._monitor.connect(self.address)
        socket.send_fds(self._monitor, [msgspec.json.encode(request)], descriptors)
        answer = self._monitor.recv(32)
        assert answer.startswith(b"pid "), f"the fork server could not start {request.command}"
        self.pid = int(answer.removeprefix(b"pid "))

    def poll(self):
        return super().poll() if self._monitor is None else self._exit_code(0)

    def wait(self, timeout=None):
        if self._monitor is None:
            return super().wait(timeout)
        if self._exit_code(timeout) is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode

    def _exit_code(self, timeout_s):
        readiness = select.poll()
        readiness.register(self._monitor, select.POLLIN)
        if readiness.poll(None if timeout_s is None else 1000 * max(0, timeout_s)):
            with self._reading:
                if self.returncode is None:
                    self.returncode = int(self._monitor.recv(32))
                    self._monitor.shutdown(socket.SHUT_WR)
                    self._monitor.recv(1)  # The monitor ends once it has reaped the process.
        return self.returncode


def split_flags(command):
    """Return the interpreter's flags that the server can imitate, and the arguments after them."""
    flags = list(takewhile(("-P", "-u").__contains__, command[1:]))
    return flags, command[1 + len(flags) :]


def _can_fork(command):
    if command[:1] != [PYTHON]:
        return False
    _, (program, *_) = split_flags(command)
    return program == "-m" or program.endswith(".py")


def monitor_title(caller):
    return f"monitor-for-{caller}"


def descendants(pid):
    """Return the processes below ``pid``, parents first, including those that a server has forked for it."""
    children = []
    for process in psutil.process_iter(["ppid", "cmdline"]):
        if process.info["ppid"] == pid:
            children.append(process)
        elif monitor_title(pid) in (process.info["cmdline"] or ()):
            with contextlib.suppress(psutil.NoSuchProcess):
                children += process.children()
    return [each for child in children for each in (child, *descendants(child.pid))]


def _split_namespace(arguments):
    """Return the file of the network namespace in which a command runs, and the command without ``ip netns exec``."""
    match arguments:
        case ["ip", "netns", "exec", name, *command]:
            return f"/run/netns/{name}", list(map(str, command))
        case [*command]:
            return "/proc/thread-self/ns/net", list(map(str, command))
    return None, []
