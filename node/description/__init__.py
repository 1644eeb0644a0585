"""One description of a run in plain text, which the terminal and the dashboard both show. No I/O and no torch."""
