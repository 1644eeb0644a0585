"""The layout and ownership of a testnet's folder.

    run.toml, alone-<n>.toml      run specs of the swarm and of the baselines
    testnet.json                  identifies the testnet that owns the folder
    node-<n>/, alone-<n>/         the nodes' homes
    supervisor/, testnet.log      the supervisor's files, never deleted because they may be in use
    report.json                   the final report
    merged.safetensors, merged/   the merged model (a directory for a Hugging Face model)

A folder that contains unrelated files is rejected, because ``--fresh`` would delete them.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from gossamer.cli.views.advice import display_path
from gossamer.common.errors import GossamerError
from gossamer.common.system.files import delete_tree
from gossamer.node.home.folder import AlreadyRunning, Home


class TestnetError(GossamerError):
    """A testnet failed to start or to finish."""

    __test__ = False


def supervisor_home(folder: Path) -> Home:
    """Return the home that holds the supervisor's lock and control socket."""
    return Home.at(folder / "supervisor")


def is_claimed(folder: Path) -> bool:
    return (folder / "testnet.json").exists()


def forget_preparation(folder: Path) -> None:
    """Delete the planned specs, drawn weights and calibrations, which ``purge`` leaves for the next testnet."""
    from gossamer.node.runs import subspace_files

    home = supervisor_home(folder)
    for each in (home.specs_folder, home.runs_folder, home.data_folder / subspace_files.FOLDER):
        if each.exists():
            delete_tree(each)


@contextlib.contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Lock ``folder`` against other supervisors. Raises AlreadyRunning."""
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(supervisor_home(folder).lock())
        except AlreadyRunning as error:
            raise AlreadyRunning(
                f"a testnet is already running in {display_path(folder)}",
                why="its nodes are using the folder",
                fix=[
                    "show it: gossamer testnet status",
                    "stop it: gossamer testnet down",
                    "or use another folder: --dir FOLDER",
                ],
            ) from error
        yield


def another_testnet(folder: Path) -> TestnetError:
    return TestnetError(
        f"{folder} holds another testnet",
        why="its nodes cannot resume with this run spec and number of nodes",
        fix=["delete it and start over: --fresh", "or name another folder: --dir PATH"],
    )


def purge(folder: Path) -> None:
    """Delete everything in ``folder`` except the supervisor's files, which are in use."""
    for path in folder.iterdir():
        if path.is_dir() and path.name != "supervisor":
            delete_tree(path)
        elif not path.is_dir() and path.name != "testnet.log":
            path.unlink()
