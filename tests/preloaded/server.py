"""Imports Gossamer and its libraries once, and forks a process for each Python command that it is sent.

A monitor process stands in for the caller as the command's parent. It reports the pid and the exit code, and ends when
the caller does. The server ends when its standard input is closed.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib.util
import inspect
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
import weakref
from pathlib import Path

import msgspec
import typer

from tests.preloaded.client import REQUEST_BYTES_MAX, Request, monitor_title, popen_through, split_flags

MODULES = (
    "gossamer.cli.main",
    "gossamer.cli.commands.launch",
    "gossamer.node.daemon.node_daemon",
    "gossamer.node.trainer.builtin",
    "transformers.models.llama.modeling_llama",
    "peft",
    "matplotlib.figure",
)
SYS_PIDFD_OPEN = 434
"""Portable builds of Python lack ``os.pidfd_open``."""


def preload():
    gc.disable()
    for module in MODULES:
        importlib.import_module(module)
    parser = typer.main.get_command(sys.modules["gossamer.cli.main"].app)
    parser.make_context("gossamer", ["version"])  # Parsing imports more on first use.
    inspect.stack()  # torchrun calls this, and the first call resolves the path of every module.
    for finalizer in list(weakref.finalize._registry):
        finalizer.atexit = False  # Otherwise every process would unregister torch's operators when it exits.
    gc.freeze()
    gc.enable()


def serve(listener):
    """Return a caller's connection, in a new process for each."""
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        connection, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            return connection
        connection.close()
        reap_monitors()
    reap_monitors()
    os._exit(0)


def reap_monitors():
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def monitor(connection, pid):
    """The pid stays taken until the caller has read the exit code, so that a late signal hits no other process."""
    exited = ctypes.CDLL(None).syscall(SYS_PIDFD_OPEN, pid, 0)
    with contextlib.suppress(ConnectionError):
        if connection not in select.select([connection, exited], [], [])[0]:
            end = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
            connection.send(b"%d" % (end.si_status if end.si_code == os.CLD_EXITED else -end.si_status))
            connection.recv(1)
    os.waitpid(pid, os.WNOHANG)
    os._exit(0)


def enter_network(namespace):
    if os.path.samestat(os.fstat(namespace), os.stat("/proc/self/ns/net")):
        return
    os.setns(namespace, os.CLONE_NEWNET)


def show_command_line(command):
    """Overwrite the server's arguments, because a program reads those of its node. See proc_pid_stat(5)."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    start, end = map(int, fields[45:47])
    line = b"\0".join(map(os.fsencode, command)).ljust(end - start, b"\0")
    ctypes.memmove(start, line, end - start - 1)


def show_as_parent(caller):
    """Some commands watch their parent's pid in order to end with it."""
    real_parent = os.getppid
    monitor_pid = real_parent()
    os.getppid = lambda: caller if real_parent() == monitor_pid else real_parent()


def take_over_surroundings(request, descriptors):
    *streams, namespace = descriptors
    enter_network(namespace)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    if request.new_session:
        os.setsid()
    os.chdir(request.folder)
    os.environ.clear()
    os.environ.update(request.environment)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    show_command_line(request.command)
    show_as_parent(request.caller)


def start_up(flags, program):
    """Do what the interpreter would do before it runs ``program``, which is ``-m`` or a file."""
    sys.stdout.reconfigure(line_buffering="-u" in flags or "PYTHONUNBUFFERED" in os.environ)
    sys.dont_write_bytecode = bool(os.environ.get("PYTHONDONTWRITEBYTECODE"))
    sys.path[:0] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.modules.pop("sitecustomize", None)
    if importlib.util.find_spec("sitecustomize"):
        importlib.import_module("sitecustomize")
    if "-P" not in flags:
        sys.path.insert(0, os.path.abspath(os.path.dirname(program)))


def run_program(program, arguments):
    if program == "-m":
        sys.argv = arguments
        sys.modules.pop(arguments[0], None)
        runpy.run_module(arguments[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = [program, *arguments]
        runpy.run_path(program, run_name="__main__")


def run(command):
    sys.orig_argv = command
    flags, (program, *arguments) = split_flags(command)
    start_up(flags, program)
    try:
        run_program(program, arguments)
    except SystemExit as end:
        if isinstance(end.code, str):
            raise
        exit_quickly(end.code or 0)
    exit_quickly(0)


def exit_quickly(code):
    """Exit as usual, except for unloading the libraries, which takes longer than most commands."""
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def main():
    listener = socket.socket(fileno=int(sys.argv[1]))
    address = listener.getsockname()
    # This comes first, because torchrun imports the class by name.
    subprocess.Popen = popen_through(lambda environment: address)
    preload()
    with serve(listener) as connection:
        message, descriptors, _, _ = socket.recv_fds(connection, REQUEST_BYTES_MAX, 4)
        request = msgspec.json.decode(message, type=Request)
        show_command_line([monitor_title(request.caller)])
        pid = os.fork()
        if pid == 0:
            take_over_surroundings(request, descriptors)
            connection.send(b"pid %d" % os.getpid())
        for descriptor in descriptors:
            os.close(descriptor)
        if pid != 0:
            monitor(connection, pid)
    run(request.command)


if __name__ == "__main__":
    main()
