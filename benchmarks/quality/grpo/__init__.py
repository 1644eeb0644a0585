"""How many tuned machines four GRPO members are worth."""
