"""Simulated addresses in numbered ranges."""


def at(block: int, host: int) -> str:
    """Return an address in range number ``block`` of 11.0.0.0/8."""
    return f"/ip4/11.{block}.{host // 250}.{host % 250 + 1}/tcp/4100"
