"""Averaging with a few peers between merges. ``node.factory`` plugs it in."""
