"""The arithmetic of merges: averaging, outer optimizers and gossip mixing."""
