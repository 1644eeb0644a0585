"""What both modes do with a running node: they keep its trainer alive, and agree when to finish."""
