"""The result of a run: whether the model improved, and what each member contributed."""
