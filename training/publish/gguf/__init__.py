"""Exports to GGUF, the format of llama.cpp and Ollama.

llama.cpp's converter is not published as a package. The ``gguf`` package provides the file format and the tensor
names, and these modules add what depends on the architecture, the tokenizer and the chat template.
"""
