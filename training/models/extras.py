"""The command that installs the ``huggingface`` extra."""

INSTALL = (
    "pip install 'datasets>=4' 'gguf>=0.19'"
    " 'huggingface_hub>=1.31' 'jinja2>=3.1.6' 'peft>=0.22' 'tokenizers>=0.22' 'transformers>=5.23'"
)
"""Lists the packages by name. ``pip install gossamer[huggingface]`` would resolve all dependencies again and
compile the ones that scripts/requirements.py avoids.
"""
