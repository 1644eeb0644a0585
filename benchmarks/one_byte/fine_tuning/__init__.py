"""Compares one-byte adapters with default LoRA and with MeZO, on pretrained models."""
