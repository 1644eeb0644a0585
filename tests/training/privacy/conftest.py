import pytest

from tests.training.private_runs import PrivateRun


@pytest.fixture(scope="session")
def run(tmp_path_factory):
    return PrivateRun.of(tmp_path_factory.mktemp("base"))
