"""Files that cannot be read or written come with the right remedy."""

import errno
import os
from pathlib import Path

import pytest

from gossamer.node.home.config import ConfigError
from gossamer.node.home.config_file import load_config
from gossamer.node.home.folder import runtime_fix_for


def test_settings_path_that_is_a_folder_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot read") as refused:
        load_config(tmp_path, {})
    assert "ls -l" in refused.value.fix


def test_a_permission_error_suggests_chown(tmp_path: Path) -> None:
    refused = PermissionError(errno.EACCES, "Permission denied", str(tmp_path / "node.json"))
    assert f"sudo chown -R {os.getuid()} {tmp_path}" in runtime_fix_for(refused)
