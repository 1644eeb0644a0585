"""Metrics and plots of simulations."""
