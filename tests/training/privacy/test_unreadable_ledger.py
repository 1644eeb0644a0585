"""A ledger that cannot be read is never taken for an empty one."""

import pytest

from gossamer.training.privacy.ledger import Ledger, LedgerError


@pytest.mark.parametrize(
    "ask",
    [
        lambda ledger: ledger.spent(bytes(32)),
        lambda ledger: list(ledger.accounts_with(list)),
        lambda ledger: ledger.has_cleared("search"),
    ],
)
def test_a_folder_that_cannot_be_entered_is_an_error(tmp_path, ask):
    (tmp_path / "privacy").symlink_to("privacy")  # Unlike missing permissions, a loop also stops root.
    with pytest.raises(LedgerError):
        ask(Ledger(tmp_path / "privacy"))
