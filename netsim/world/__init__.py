"""Simulated machines: their network, disks, compute and clock."""
