"""The held-out curve of a run and its best merge: what they consist of, and how they are stored."""
