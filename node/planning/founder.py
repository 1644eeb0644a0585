"""Makes the key of a home the steward of the public runs that are planned there."""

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
    """Return a planned spec with the rules and the stewards of a public run, if ``request`` asks for one."""
    return for_strangers(spec, (founder_of(home), *request.stewards)) if request.public else spec


def as_continued(home: Home, spec: RunSpec) -> RunSpec:
    """Whoever continues a public run founds the new one. Its other stewards stay only if that is one of them."""
    if not (is_for_strangers(spec) and spec.schedule.preset == "adaptive"):
        return spec
    founder = founder_of(home)
    return spec if founder in (spec.stewards or ()) else replace(spec, stewards=(founder,))
