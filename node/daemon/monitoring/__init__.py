"""Logs, progress reports and Prometheus metrics."""
