"""Published decentralized averaging algorithms, run on the simulated network as baselines for fragment exchange."""
