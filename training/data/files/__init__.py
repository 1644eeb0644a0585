"""Finding, decoding and recognizing files."""
