"""The process around a node: startup, control socket, logs, metrics and other services."""
