"""The daemon as an operating-system process: signals, heap tuning and systemd."""
