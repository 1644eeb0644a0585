"""The machine-learning side of a run: spec, models, data, inner and outer optimization, and export.

Everything here is synchronous and uses neither an event loop nor the network, so it can be called from a notebook.
"""
