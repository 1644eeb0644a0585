"""A founder is asked once before an open run passes on a gated model."""

from types import SimpleNamespace
from unittest.mock import Mock

import huggingface_hub
import pytest

from gossamer.common.errors import UsageError
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.starting.gated import check_sharing
from gossamer.node.starting.privacy import make_private
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, run_id

SPEC = RunSpec(name="a", init="shared", model=HuggingFaceSpec(name="maker/model"))


@pytest.fixture
def start(tmp_path):
    return SimpleNamespace(home=Home.at(tmp_path), spec=SPEC, run_id=run_id(SPEC), config=NodeConfig())


@pytest.fixture
def repo_info(monkeypatch):
    answer = Mock(return_value=SimpleNamespace(gated="manual", private=False))
    monkeypatch.setattr(huggingface_hub.HfApi, "repo_info", answer)
    return answer


def test_a_refusal_stops_the_run_and_a_consent_is_remembered(start, repo_info):
    with pytest.raises(UsageError, match="maker/model"):
        check_sharing(start, lambda _: False)
    check_sharing(start, lambda _: True)
    check_sharing(start, pytest.fail)
    assert repo_info.call_count == 2


@pytest.mark.parametrize("case", ["open model", "private run", "setting", "member"])
def test_nobody_is_asked_without_need(start, repo_info, case):
    if case == "open model":
        repo_info.return_value.gated = False
    elif case == "private run":
        make_private(start.home, start.run_id)
    elif case == "setting":
        start.config = NodeConfig(share_gated=True)
    else:
        start.spec = None
    check_sharing(start, pytest.fail)
    assert repo_info.call_count == (case == "open model")


def test_if_the_hub_is_silent_only_a_user_with_a_token_is_asked(start, repo_info, monkeypatch):
    repo_info.side_effect = OSError
    monkeypatch.setattr(huggingface_hub, "get_token", lambda: None)
    check_sharing(start, pytest.fail)
    monkeypatch.setattr(huggingface_hub, "get_token", lambda: "token")
    with pytest.raises(UsageError):
        check_sharing(start, lambda _: False)
