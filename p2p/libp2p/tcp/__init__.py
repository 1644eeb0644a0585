"""TCP sockets: listening, dialling and metering."""
