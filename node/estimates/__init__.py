"""Estimates of what a run sends, writes, stores and takes in time, and the budget for writes."""
