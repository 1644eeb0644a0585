"""Tensor codecs for the wire: lossless, quantized and sparse."""
