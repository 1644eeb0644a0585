"""The node's side of a merge: its weights, the arithmetic, and what is kept of the results."""
