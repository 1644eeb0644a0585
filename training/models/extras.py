"""How the libraries are installed that only runs of Hugging Face models need: the extra ``huggingface``."""

INSTALL = (
    "pip install 'huggingface_hub>=1.31' 'jinja2>=3.1.6' 'peft>=0.22' 'tokenizers>=0.22' 'transformers>=5.23'"
)
"""By their names: for ``gossamer[huggingface]`` pip would go through everything that gossamer needs once more, and
compile what scripts/requirements.py spares."""
