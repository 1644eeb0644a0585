"""Members join, return and leave a simulated pretraining run that has real sizes, links and timeouts."""
