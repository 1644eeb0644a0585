"""Exporting a trained model as a Hugging Face model folder."""
