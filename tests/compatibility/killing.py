"""Runs a command once for each number on its input, in a child that is killed just before that write to a home's runs.

It prints each child's exit code. It runs nothing itself, because threads do not survive a fork.
"""

import itertools
import os
import sys

import gossamer.node.model.loop_successor
import gossamer.node.planning.successor  # noqa: F401 - the children share these imports
from gossamer.cli.commands import launch
from gossamer.cli.main import main

KILLED, NEVER = 99, -1
CHANGES = {"os.link", "os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.symlink", "os.truncate"}


def is_write(event, arguments):
    if event == "open":
        return bool(arguments[2] & (os.O_WRONLY | os.O_RDWR)) and "/runs/" in str(arguments[0])
    return event in CHANGES and any("/runs/" in str(each) for each in arguments)


def run_until_write(number):
    writes = itertools.count()
    os.dup2(2, 1)
    sys.addaudithook(lambda *call: is_write(*call) and next(writes) == number and os._exit(KILLED))
    launch.serve = lambda start, *_: start.home.remember_run(start.run_id)
    os._exit(main(sys.argv[1:]))


if __name__ == "__main__":
    for line in sys.stdin:
        if not (child := os.fork()):
            run_until_write(int(line))
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
