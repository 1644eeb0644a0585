"""What the callbacks for transformers and Lightning are made of."""
