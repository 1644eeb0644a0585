"""Imports Gossamer and its libraries once, and forks a process for each Python command that it is sent.

A monitor process stands in for the caller as the command's parent. It reports the pid and the exit code, and ends when
the caller does. The server ends with the run of tests, whose workers share it.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib.util
import os
import pkgutil
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
import traceback
import weakref
from pathlib import Path

import msgspec
import pytest
import typer
from huggingface_hub import constants, hf_api

from gossamer.training.models.definition.hub_kernels import disable_hub_kernels
from tests.preloaded import shortcuts
from tests.preloaded.client import REQUEST_BYTES_MAX, Request, monitor_title, popen_through, split_flags

PACKAGES = ("cli", "gossip", "loop", "node", "p2p", "training")
LIBRARIES = (
    "matplotlib.backends.backend_agg",
    "matplotlib.figure",
    "opacus",
    "peft",
    "torch.distributed.fsdp",
    "torch.distributed.run",
    "transformers.models.auto.tokenization_auto",
    "transformers.models.llama.modeling_llama",
    "transformers.utils.chat_template_utils",
)
"""Libraries that Gossamer or torchrun would import on first use."""
SYS_PIDFD_OPEN = 434
"""Portable builds of Python lack ``os.pidfd_open``."""


def own_modules():
    for name in PACKAGES:
        package = importlib.import_module(f"gossamer.{name}")
        yield from (each.name for each in pkgutil.walk_packages(package.__path__, f"{package.__name__}."))


def warm_up():
    from torch.distributed.elastic.rendezvous import dynamic_rendezvous
    from transformers.conversion_mapping import get_checkpoint_conversion_mapping

    parser = typer.main.get_command(sys.modules["gossamer.cli.main"].app)
    parser.make_context("gossamer", ["version"])  # Parsing imports more on first use.
    get_checkpoint_conversion_mapping("llama")  # The first call compiles a thousand patterns.
    # To label each of its events, torchrun would search all modules.
    dynamic_rendezvous.get_method_name = lambda *_: ""


def preload():
    gc.disable()
    disable_hub_kernels()
    for module in (*own_modules(), *LIBRARIES):
        with contextlib.suppress(ImportError):  # Some are optional, only for Windows, or plain C libraries.
            importlib.import_module(module)
    warm_up()
    for finalizer in list(weakref.finalize._registry):
        finalizer.atexit = False  # Otherwise every process would unregister torch's operators when it exits.
    gc.freeze()
    gc.enable()
    gc.unfreeze = lambda: None  # A collection of the server's objects would copy all of their pages.
    os.fsync = lambda _: None  # Tests kill processes, but never the machine.


def watch(pid):
    """Return a descriptor that becomes readable when the process has ended."""
    return ctypes.CDLL(None).syscall(SYS_PIDFD_OPEN, pid, 0)


def serve(listener, owner_ended):
    """Return a caller's connection, in a new process for each."""
    while owner_ended not in select.select([listener, owner_ended], [], [])[0]:
        connection, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            os.close(owner_ended)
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
    exited = watch(pid)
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


def read_hub_settings():
    """huggingface_hub reads its environment variables when it is imported."""
    hf_api.api.endpoint = importlib.reload(constants).ENDPOINT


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
    read_hub_settings()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    show_command_line(request.command)
    show_as_parent(request.caller)


def start_up(flags, program):
    """Do what the interpreter would do before it runs ``program``, which is ``-m`` or a file."""
    sys.stdout.reconfigure(line_buffering=os.isatty(1) or "-u" in flags or "PYTHONUNBUFFERED" in os.environ)
    sys.dont_write_bytecode = bool(os.environ.get("PYTHONDONTWRITEBYTECODE"))
    sys.path[:0] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    if shortcuts.VARIABLE in os.environ:
        shortcuts.take_shortcuts(pytest.MonkeyPatch())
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
            print(end.code, file=sys.stderr)
            exit_quickly(1)
        exit_quickly(end.code or 0)
    except Exception:
        traceback.print_exc()
        exit_quickly(1)
    exit_quickly(0)


def exit_quickly(code):
    """Exit as usual, except for unloading the libraries, which takes longer than most commands."""
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def main():
    listener, owner_ended = socket.socket(fileno=int(sys.argv[1])), watch(int(sys.argv[2]))
    if os.fork():
        os._exit(0)
    # This comes first, because torchrun imports the class by name.
    subprocess.Popen = popen_through(listener.getsockname())
    preload()
    with serve(listener, owner_ended) as connection:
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
