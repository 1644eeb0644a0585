"""The node's side of a run that users' own programs train."""
