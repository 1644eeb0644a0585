"""What commands say in a home whose run is trained by the user's own program, through ``gossamer.Swarm``."""

from typing import TYPE_CHECKING

from gossamer.node.home.folder import Home

if TYPE_CHECKING:
    from gossamer.training.spec.run_spec import RunSpec


def custom_spec(home: Home, run: bytes | None = None) -> RunSpec | None:
    """Return the spec of ``run``, by default the home's last one, if users' programs train it."""
    from gossamer.node.runs.past_runs import past_run

    past = past_run(home, run or home.remembered_run())
    return past.spec if past is not None and past.spec.is_custom else None


def refuse_custom_run(home: Home, what: str, run: bytes | None = None) -> None:
    """Raise SpecError if users' programs train the run, whether or not its node is up. ``what`` follows its name."""
    from gossamer.training.spec.run_spec import needs_program

    if (spec := custom_spec(home, run)) is not None:
        raise needs_program(spec, what)
