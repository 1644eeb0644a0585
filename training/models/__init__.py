"""Model architectures, pretrained models and LoRA adapters."""
