"""The entry point of the built-in trainer's process. It reads the node's port and token from standard input."""

from __future__ import annotations

import signal
import sys


def main() -> None:
    # These signals reach the whole process group. The node needs the trainer for its last checkpoint, and the trainer
    # exits as soon as the node does.
    for name in ("SIGINT", "SIGTERM", "SIGHUP"):
        if hasattr(signal, name):
            signal.signal(getattr(signal, name), signal.SIG_IGN)
    if not (line := sys.stdin.readline()):
        return
    port, token = line.split()

    from gossamer.node.trainer.builtin import serve

    serve(int(port), bytes.fromhex(token))


if __name__ == "__main__":
    main()
