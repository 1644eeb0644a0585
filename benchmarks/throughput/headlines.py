"""The README's account of what was measured, and its comparison with a rented card. ``table.py`` writes them."""

from benchmarks.sim.experiments import as_markdown

FIRST_ESTIMATE = 9200
"""The tokens per second that the node computed for the H200, before it was measured."""
WORTHS = {4: 3.5, 16: 9.0}
"""By the number of members, from ``benchmarks.quality.language.swarms``."""
PC_KW, DOLLARS_PER_KWH = 0.55, 0.30
RTX_4090_DOLLARS_PER_HOUR, H200_DOLLARS_PER_HOUR = 0.50, 3.50


def evidence(measured: float, rival: float, estimate: float) -> str:
    """The arguments are tokens per second on the H200."""
    return (
        "**Only the training step has been [measured on a GPU](docs/RESULTS.md#measured-on-an-h200),** an H200,"
        f" before it used CUDA graphs. Unsloth was {rival / measured:.2f} times as fast there, with more memory."
        " Whole nodes have run only on CPUs, and swarms only on one machine.\n"
        "The speed-ups below are simulated, and the times are computed. The computation was"
        f" {FIRST_ESTIMATE / measured:.1f} times too fast for that step, and is"
        f" {abs(estimate / measured - 1):.0%} off now that it allows for a slow host."
    )


def renting(alone_hours: float, rival_hours: float) -> str:
    """The arguments are the teaching job's times on an RTX 4090, and with the fastest measured trainer on an H200."""
    rows = [["The teaching job on", "Hours", "Cost"]]
    for members, worth in WORTHS.items():
        energy = members * PC_KW * (hours := alone_hours / worth)
        cost = f"{energy:.0f} kWh, or ${energy * DOLLARS_PER_KWH:.0f}"
        rows.append([f"{members} home PCs with an RTX 4090", f"{hours:.0f}", cost])
    for card, hours, price in (
        ("A rented RTX 4090", alone_hours, RTX_4090_DOLLARS_PER_HOUR),
        ("A rented H200, at Unsloth's measured speed", rival_hours, H200_DOLLARS_PER_HOUR),
    ):
        rows.append([card, f"{hours:.0f}", f"${hours * price:.0f}, at ${price:.2f} an hour"])
    return (
        f"{as_markdown(rows)}\n\nThe prices are assumptions, as are PCs that draw {1000 * PC_KW:.0f} W"
        f" at ${DOLLARS_PER_KWH:.2f} per kWh and are never off."
    )
