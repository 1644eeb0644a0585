"""Stream multiplexing with yamux, and its bulk-frame extension."""
