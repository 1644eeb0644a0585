"""Gives a home its identity key and its settings file."""

from gossamer.common.private_file import check_drive, create_private
from gossamer.common.system.files import exists
from gossamer.node.home.config import default_config_text
from gossamer.node.home.folder import Home, HomeError
from gossamer.p2p.identity.keys import Identity


def prepare_home(home: Home) -> tuple[str, bool, bool]:
    """Create any missing files of ``home``. Return the peer id, and whether the key and the settings file are new."""
    home.create()
    with home.translate_errors():
        new_key = not exists(home.identity_file)
        if new_key:
            check_drive(home.data_folder, HomeError)
        identity = Identity.create(home.identity_file) if new_key else Identity.load(home.identity_file)
        new_config = not exists(home.config_file)
        if new_config:
            create_private(home.config_file, default_config_text().encode())
    return identity.peer, new_key, new_config
