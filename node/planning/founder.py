"""Makes the key of a home the steward or the founder of the runs that are planned there."""

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.node.home.creation import prepare_home
from gossamer.node.home.folder import Home
from gossamer.node.planning.request import RunRequest
from gossamer.p2p.identity.keys import Identity
from gossamer.training.spec.defaults import for_strangers, is_for_strangers
from gossamer.training.spec.run_spec import RunSpec


def founder_of(home: Home) -> str:
    """Return the home's peer id. Only a home that has never had a run gets a new key. Raises GossamerError."""
    return prepare_home(home)[0] if home.remembered_run() is None else Identity.load(home.identity_file).peer


def as_requested(home: Home, request: RunRequest, spec: RunSpec) -> RunSpec:
    """Return a planned spec with its founder, or with the rules and the stewards of a public run."""
    if request.public:
        return for_strangers(spec, (founder_of(home), *request.stewards))
    return with_founder(home, spec)


def as_continued(home: Home, spec: RunSpec) -> RunSpec:
    """Whoever continues a run founds the new one. Its other stewards stay only if that is one of them."""
    spec = replace(spec, follows=UNSET, plan=UNSET)
    if not (is_for_strangers(spec) and spec.schedule.preset == "adaptive"):
        return with_founder(home, spec)
    founder = founder_of(home)
    return spec if founder in (spec.stewards or ()) else replace(spec, stewards=(founder,), founder=UNSET)


def with_founder(home: Home, spec: RunSpec) -> RunSpec:
    """A home that has lost its key can still plan a run. That run has no founder, so its plan cannot change."""
    has_key = home.remembered_run() is None or home.identity_file.exists()
    return replace(spec, founder=founder_of(home) if has_key else UNSET)
