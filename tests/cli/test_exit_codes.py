"""Errors map to their documented exit codes, whether raised locally or by the node."""

from gossamer.cli import exit_codes
from gossamer.cli.exit_codes import ExitCode, exit_code_of
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import ControlError
from tests.sources import source_files


def test_errors_map_to_codes_here_and_over_the_socket() -> None:
    assert exit_code_of(ControlError("SpecError", "bad spec")) == ExitCode.CONFIG
    assert exit_code_of(ControlError("ValueError", "odd")) == ExitCode.FAILED
    assert exit_code_of(GossamerError("odd")) == ExitCode.FAILED


def test_every_error_that_has_a_code_exists() -> None:
    sources = "".join(path.read_text("utf-8") for path in source_files())
    for name in exit_codes._BY_ERROR:
        assert f"class {name}(" in sources or f'"{name}"' in sources.replace(f'"{name}":', ""), name
