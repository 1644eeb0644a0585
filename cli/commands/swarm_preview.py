"""Look at a swarm before joining it. Its members are asked under a throwaway key, and nothing is stored."""

import contextlib
import shutil
import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from gossamer.cli.common import CommandContext
from gossamer.cli.inputs.confirmation import confirm
from gossamer.cli.inputs.swarm_lists import FoundSwarm
from gossamer.cli.views.swarms import SwarmPreview, preview_text
from gossamer.common.errors import GossamerError, PeerUnreachable
from gossamer.common.formatting import format_bytes
from gossamer.gossip.membership.agent import VISIBLE
from gossamer.node.description.texts import one_line
from gossamer.node.estimates.member_needs import Footprint, MemberNeeds
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.training.spec.models import describe_model
from gossamer.training.spec.sections import StdlibDataSpec

if TYPE_CHECKING:
    from gossamer.gossip.discovery.visits import Visit
    from gossamer.p2p.identity.advert import Advert
    from gossamer.p2p.identity.swarm_key import SwarmKey, Ticket
    from gossamer.training.spec.run_spec import RunSpec

REASON_CHARS_MAX = 400


def preview_swarm(common: CommandContext, config: NodeConfig, swarm: FoundSwarm) -> SwarmPreview:
    """Ask the members of ``swarm``, and check it against this machine. Raises PeerUnreachable or SpecError."""
    from gossamer.node.base.fit_check import check_fit

    with common.activity("asking the swarm's members"):
        credential = swarm.invite.credential if swarm.invite else None
        visit = _visit({swarm.run: swarm.addresses}, credential)[swarm.run]
    if visit.spec is None:
        raise PeerUnreachable(
            "no member of this swarm has answered",
            why=one_line("; ".join(visit.failures))[:REASON_CHARS_MAX]
            or "no usable address answered in time",
            fix="it may have ended, or still be loading its model: try again later",
        )
    spec = _present_plan(visit)
    with common.activity("checking whether the run fits this machine"):
        fit = check_fit(spec, visit.overview.model_config if visit.overview else "", config)
    preview = _preview(swarm.run, spec, visit, swarm.about, fit.footprint)
    preview = replace(preview, fits=fit.fits, fit_detail=fit.detail, fit_fix=fit.fix)
    linked = visit.overview.model_bytes if config.base_path and visit.overview else 0
    return preview if fit.fits is False else _with_disk_check(preview, common.home, linked)


def preview_all(adverts: Sequence[Advert]) -> dict[str, SwarmPreview]:
    """Return the previews, by run id, of the runs that answer. They say nothing about this machine."""
    from gossamer.training.spec.run_spec import SpecError

    addresses: dict[bytes, list[str]] = {}
    for advert in adverts:
        addresses.setdefault(bytes.fromhex(advert.claim.run), []).extend(advert.claim.addresses)
    previews = {}
    for run, visit in _visit(addresses).items():
        if visit.spec is not None:
            with contextlib.suppress(SpecError):
                previews[run.hex()] = _preview(run, _present_plan(visit), visit, "")
    return previews


def confirm_joining(common: CommandContext, config: NodeConfig, swarm: FoundSwarm) -> None:
    """Show the preview on the terminal and ask. Raises GossamerError unless the user agrees."""
    try:
        preview = preview_swarm(common, config, swarm)
    except PeerUnreachable as error:  # A node has more ways to reach the members.
        common.warn(f"warning   cannot show this swarm, because {error.what}: {error.why}")
    else:
        sys.stderr.write(preview_text(preview, config, common.target.adapt) + "\n")
    if not confirm(f"Join this swarm? Its {VISIBLE}, and what your node learns."):
        raise GossamerError("the swarm was not joined", why="it was not confirmed")


def _present_plan(visit: Visit) -> RunSpec:
    """An invite names the first plan, and only a steward's signature leads to another. Raises SpecError."""
    from gossamer.gossip.stewards.stewardship import with_message
    from gossamer.node.rules.following import decided_plan, later_run, no_decisions, successor_in
    from gossamer.p2p.identity.keys import Identity
    from gossamer.training.spec.run_spec import spec_from_bytes

    assert visit.spec is not None
    known = no_decisions(spec := spec_from_bytes(visit.spec))
    for message in visit.decisions:
        with contextlib.suppress(GossamerError):
            known = with_message(known, message, Identity.generate())
    if plan := later_run(spec, known):
        return successor_in(plan, spec)
    return decided_plan(spec, known) or spec


def _visit(
    addresses: Mapping[bytes, Sequence[str]], swarm_key: SwarmKey | Ticket | None = None
) -> dict[bytes, Visit]:
    import trio

    from gossamer.gossip.discovery.visits import LIMITS, visit_runs
    from gossamer.p2p.identity.keys import Identity
    from gossamer.p2p.libp2p.transport import open_libp2p

    async def visit() -> dict[bytes, Visit]:
        async with open_libp2p(
            Identity.generate(), listen=[], limits=LIMITS, swarm_key=swarm_key
        ) as transport:
            return await visit_runs(transport, addresses)

    return trio.run(visit)


def _preview(
    run: bytes, spec: RunSpec, visit: Visit, about: str, footprint: Footprint | None = None
) -> SwarmPreview:
    from gossamer.gossip.discovery.messages import FINISHED, TRAINING, WAITING
    from gossamer.node.data_text import data_text
    from gossamer.node.rules.plans import steps_before
    from gossamer.training.spec.defaults import is_for_strangers

    shared = spec.shared_data
    preview = SwarmPreview(
        name=spec.name,
        run_id=run.hex(),
        about=about,
        model=describe_model(spec.model),
        parameters=spec.model.parameters,
        data=data_text(spec),
        needs_own_data=not (shared or isinstance(spec.data, StdlibDataSpec)),
        needs_program=spec.is_custom,
        for_strangers=is_for_strangers(spec),
        stewards=list(spec.stewards or ()),
        names=visit.names,
        is_one_byte=bool(spec.one_byte),
        steps_total=0 if spec.is_custom else steps_before(spec) + spec.train.steps,
    )
    if (overview := visit.overview) is None:
        return preview
    needs = MemberNeeds.of(spec, footprint or Footprint(trained=overview.trained), overview.model_bytes)
    return replace(
        preview,
        parameters_trained=overview.trained,
        state=overview.state if overview.state in (WAITING, FINISHED) else TRAINING,
        members=overview.members,
        is_full=visit.is_full,
        step=overview.step,
        remaining_s=overview.remaining_s,
        download_bytes=needs.download,
        disk_bytes=needs.disk,
        ram_bytes=needs.ram or None,
        gpu_memory_bytes=needs.gpu_memory or None,
        merge_bytes=overview.merge_bytes,
        bytes_per_day=overview.bytes_per_day,
    )


def _with_disk_check(preview: SwarmPreview, home: Home, linked: int) -> SwarmPreview:
    """``linked`` bytes are already on this machine, and need no copy."""
    folder = next(each for each in (home.data_folder, *home.data_folder.parents) if each.exists())
    free = shutil.disk_usage(folder).free
    if (preview.disk_bytes or 0) - linked <= free:
        return preview
    return replace(
        preview,
        fits=False,
        fit_detail=f"the run needs more disk space than the {format_bytes(free)} that are free in {folder}",
        fit_fix="free some space, or use a home on another disk: --home PATH",
    )
