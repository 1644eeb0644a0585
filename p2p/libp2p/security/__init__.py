"""The Noise handshake and the encryption of connections."""
