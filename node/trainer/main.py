"""The entry point of the built-in trainer's processes. It reads its parent's port and token from standard input."""

import sys

from gossamer.common.imports import large_imports
from gossamer.common.system.signals import ignore_stop_signals


def main() -> None:
    # These signals reach the whole process group. The node needs the trainer for its last checkpoint, and the trainer
    # exits as soon as the node does.
    ignore_stop_signals()
    if not (line := sys.stdin.readline()):
        return
    port, token = line.split()

    with large_imports():
        if "--follower" in sys.argv:
            from gossamer.node.trainer.follower import serve
        else:
            from gossamer.node.trainer.builtin import serve

    serve(int(port), bytes.fromhex(token))


if __name__ == "__main__":
    main()
