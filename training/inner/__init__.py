"""Local training: tasks, inner optimizers and the training loop."""
