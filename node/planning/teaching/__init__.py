"""What planning knows about a text in a new language: its tokens, the models that suit it, and later additions."""
