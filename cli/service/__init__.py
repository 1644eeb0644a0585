"""``gossamer service``: run a node under systemd."""
