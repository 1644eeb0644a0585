"""Shards, which are bytes known by their hash: kept, served and fetched."""
