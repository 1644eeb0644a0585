"""Prepares testnets without starting their nodes."""

from unittest.mock import patch

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.main import main
from gossamer.cli.testnet.plan import LaunchPlan


def launch_plan(folder, *options):
    """Return the plan that ``testnet up`` passes to a supervisor in the background."""
    with patch("gossamer.cli.testnet.commands._detach"):
        assert main(["testnet", "up", "--detach", "--dir", str(folder), *map(str, options)]) == ExitCode.OK
    return LaunchPlan.load(folder)
