"""The length of a new run: steps, epochs or time, and the conversions between them."""
