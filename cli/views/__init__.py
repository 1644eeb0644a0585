"""Rendering of status, peers and advice for the terminal."""
