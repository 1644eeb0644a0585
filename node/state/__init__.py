"""What a node stores in order to resume: checkpoints, counters and weights."""
