import pytest

from tests.process.swarm import pace_trainers


@pytest.fixture(scope="module", autouse=True)
def paced_trainers(hurried):
    with pytest.MonkeyPatch.context() as patch:
        pace_trainers(patch)
        yield
