"""Chatting with a Hugging Face model: prompts, sampling and cached decoding."""
