"""Follows a run's progress: the speed, the loss, the place in the data, pauses and requests to finish."""
