"""The simulated environment: virtual time, the network, disks, CPUs and machines."""
