import pytest

from tests.node.downloads.members import avoid_threads


@pytest.fixture
def inline(monkeypatch):
    avoid_threads(monkeypatch)
