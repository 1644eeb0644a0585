"""The daemon's local network: mDNS, router port mapping and the daily data budget."""
