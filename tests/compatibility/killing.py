"""Runs a command once for each number on its input, in a child that is killed just before that write to a folder.

The arguments are the folder, and then the command. It prints each child's exit code. It runs nothing itself, because
threads do not survive a fork. A daemon starts only if there is a ``spec.cbor`` for a member to send, and loads nothing.
"""

import contextlib
import itertools
import os
import subprocess
import sys
from pathlib import Path

import trio

import gossamer.node.model.loop_successor
import gossamer.node.planning.successor  # noqa: F401 - the children share these imports
from gossamer.cli.commands import launch
from gossamer.cli.main import main
from gossamer.node.daemon import node_daemon
from gossamer.node.peers.joining import SpecFetcher

KILLED, NEVER = 99, -1
CHANGES = {"os.link", "os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.symlink", "os.truncate"}


def is_write(event, arguments):
    if event == "open":
        return bool(arguments[2] & (os.O_WRONLY | os.O_RDWR)) and sys.argv[1] in str(arguments[0])
    if event in ("os.mkdir", "os.remove") and os.path.lexists(arguments[0]) == (event == "os.mkdir"):
        return False  # It changes nothing.
    return event in CHANGES and any(sys.argv[1] in str(each) for each in arguments)


async def fetch_spec(self, bootstrap, *_, **__):
    return await trio.Path("spec.cbor").read_bytes(), bootstrap[0]


async def serve_node(context, trainer):
    await context.start.on_up(context)
    return False


def run_until_write(number):
    writes = itertools.count()
    os.dup2(2, 1)
    sys.addaudithook(lambda *call: is_write(*call) and next(writes) == number and os._exit(KILLED))
    SpecFetcher.fetch_spec, node_daemon.serve_node = fetch_spec, serve_node
    if not Path("spec.cbor").exists():
        launch.serve = lambda start, *_: start.home.remember_run(start.run_id)
    os._exit(main(sys.argv[2:]))


@contextlib.contextmanager
def killable(folder, *command):
    """Yield a function that runs ``command`` until a write to ``folder``, and returns its exit code."""
    arguments = [sys.executable, "-P", __file__, str(Path(folder).resolve()), *command]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as driver:

        def run_until(write):
            print(write, file=driver.stdin, flush=True)
            return int(driver.stdout.readline())

        yield run_until


if __name__ == "__main__":
    for line in sys.stdin:
        if not (child := os.fork()):
            run_until_write(int(line))
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
