"""Content-addressed blobs: storing, serving and fetching them."""
