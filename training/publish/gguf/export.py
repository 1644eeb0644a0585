"""Exports a trained model as a GGUF file and an Ollama Modelfile."""

import itertools
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import gguf
import torch
from msgspec import UNSET
from torch import Tensor

from gossamer.common.system.files import write_text
from gossamer.training.chat.sampling import Sampling, generation_settings
from gossamer.training.data.documents import Conversation, RefusedDocument
from gossamer.training.models import huggingface
from gossamer.training.models.formats.table import BaseDtype
from gossamer.training.models.loading import pretrained_weights
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.templates.prompt_style import PromptStyle, for_llama_cpp
from gossamer.training.models.tuning.tuned_checkpoint import tuned_tensors
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.publish.generation_config import stop_tokens
from gossamer.training.publish.gguf import modelfile
from gossamer.training.publish.gguf.architectures import architecture_of
from gossamer.training.publish.gguf.errors import GgufError
from gossamer.training.publish.gguf.ollama_template import ollama_template, placeholder_conversation
from gossamer.training.publish.gguf.quantizer import quantizing
from gossamer.training.publish.gguf.tensor_file import write_tensor_file
from gossamer.training.publish.gguf.vocabulary import vocabulary_of
from gossamer.training.publish.license import License
from gossamer.training.publish.receipt import Receipt
from gossamer.training.tokens.tokenization import ModelEncoder

Quantization = Literal["q8_0", "q4_k_m"]


@dataclass(frozen=True, slots=True)
class WrittenGguf:
    modelfile: Path | None
    notes: tuple[str, ...]
    """What the user should know about how the file differs from the model."""


def write_gguf(
    out: Path,
    task: TunedModel,
    weights: Mapping[str, Tensor],
    *,
    name: str,
    run: str,
    languages: Sequence[str] = (),
    dtype: torch.dtype | None = None,
    quantize: Quantization | None = None,
    rounded: BaseDtype | None = None,
) -> WrittenGguf:
    """Export the whole model with the trained ``weights`` as ``dtype``, by default the base model's.

    ``quantize`` is another format for the matrices. Nothing is written if the model cannot be converted.
    See ``tuned_tensors`` for ``rounded``. Raises GossamerError or OSError.
    """
    if out.is_dir():
        raise GgufError(
            f"{out} is a folder",
            why="a GGUF model is a single file",
            fix=["remove the folder", "or choose another name: gossamer export --out PATH"],
        )
    conversion = _Conversion(task.exported, chats=task.chats, style=task.prompt_style)
    files = [] if task.folder is None else task.pretrained.weights_in(task.folder)
    dtype = dtype or pretrained_weights.stored_dtype(files)
    base = None if task.spec.name is UNSET else task.spec.name
    tensors = tuned_tensors(task, weights, dtype, rounded=rounded)
    return conversion.write(
        out,
        Receipt.of_file(out, run),
        tensors,
        dtype=dtype,
        quantize=quantize,
        name=name,
        base=base,
        languages=languages,
        license=License.of(task.files()),
    )


def check_convertible(pretrained: Pretrained) -> None:
    """Raise GgufError if the model's architecture, config or tokenizer cannot be converted. Needs no weights."""
    _Conversion(pretrained, chats=False)


class _Conversion:
    """Everything about a GGUF export except the weights. Constructing it checks that the model can be converted."""

    def __init__(self, pretrained: Pretrained, *, chats: bool, style: PromptStyle | None = None) -> None:
        """``chats`` is true if the model has a chat template, its own or the fallback. Raises GgufError."""
        model = huggingface.skeleton_of(pretrained.config)
        self._architecture = architecture_of(model)
        self._writer = gguf.GGUFWriter(None, self._architecture.name)
        self._architecture.describe(self._writer)
        self._computed = list(self._architecture.computed_parts())
        self._planned = [*self._computed, *self._architecture.planned_parts()]
        size = model.get_input_embeddings().num_embeddings
        self._sampling = Sampling.of(generation_settings(pretrained), size)
        with closing(ModelEncoder(pretrained)) as encoder:
            encoder.ask_in(style)
            prompt = _typical_prompt(encoder) if chats else ""
            self._vocabulary = vocabulary_of(encoder.tokenizer, size, prompt, self._architecture.name)
            self._stops = [token for token in stop_tokens(pretrained, encoder, chats=chats) if token < size]
            self._special = _special_tokens(encoder)
            self._added_bos = _added_bos(encoder, prompt)
            self._chat_template = for_llama_cpp(encoder.template.text, style) if chats else None
            self._has_own_template = chats and encoder.template.is_own
            self._ollama_template = (
                self._translate_template(encoder) if chats else modelfile.PLAIN_TEXT_TEMPLATE
            )

    def write(
        self,
        out: Path,
        receipt: Receipt,
        tensors: Iterable[tuple[str, Tensor]],
        *,
        dtype: torch.dtype,
        quantize: Quantization | None,
        name: str,
        base: str | None,
        languages: Sequence[str],
        license: License,
    ) -> WrittenGguf:
        """Write ``out`` from a checkpoint's ``tensors``, and its Modelfile. ``base`` is the base model's Hub name."""
        writer = self._writer
        self._describe_origin(writer, name, base, license)
        writer.add_languages(languages)
        self._describe_tokenizer(writer)
        _describe_sampling(writer, self._sampling)
        converted = (part for item in tensors for part in self._architecture.convert(*item))
        parts, is_q8_0 = itertools.chain(self._computed, converted), quantize == "q8_0"
        with (
            receipt.replacing(out) as staged,
            quantizing(staged, quantize) if quantize and not is_q8_0 else nullcontext(staged) as file,
        ):
            write_tensor_file(file, writer, self._planned, parts, dtype, quantize=is_q8_0, shown=out)
        path, problem = self._write_modelfile(out, receipt, license)
        return WrittenGguf(path, (*self._notes(), *([problem] if problem else [])))

    def _translate_template(self, encoder: ModelEncoder) -> str | None:
        bos = "" if self._added_bos is None else self._vocabulary.tokens[self._added_bos]

        def render(conversation: Conversation) -> str:
            return encoder.prompt_text(conversation).removeprefix(bos)  # Ollama adds it.

        return ollama_template(render)

    def _describe_origin(
        self, writer: gguf.GGUFWriter, name: str, base: str | None, license: License
    ) -> None:
        writer.add_type(gguf.GGUFType.MODEL)
        # llama.cpp lets special tokens absorb whitespace if, and only if, the model's name contains "Phi-3".
        name = re.sub(r"(?i)(phi)-?3", r"\1_3", name)
        writer.add_name(f"{name} (Phi-3)" if self._vocabulary.strips_spaces else name)
        if base is not None:
            writer.add_base_model_count(1)
            writer.add_base_model_name(0, base)
            writer.add_base_model_repo_url(0, f"https://huggingface.co/{base}")
        writer.add_license(license.fields.get("license", ""))
        writer.add_license_name(license.fields.get("license_name", ""))
        writer.add_license_link(license.fields.get("license_link", ""))

    def _describe_tokenizer(self, writer: gguf.GGUFWriter) -> None:
        self._vocabulary.describe(writer)
        # Templates print bos_token and eos_token, so these keep their meaning. The other stop tokens get the two
        # remaining keys at which llama.cpp stops.
        eos = self._special.get("eos", next(iter(self._stops), None))
        others = [token for token in self._stops if token != eos]
        bos = self._special.get("bos", eos) if self._added_bos is None else self._added_bos
        for add, token in [
            (writer.add_bos_token_id, bos),
            (writer.add_eos_token_id, eos),
            (writer.add_unk_token_id, self._special.get("unk")),
            (writer.add_pad_token_id, self._special.get("pad")),
            *zip((writer.add_eot_token_id, writer.add_eom_token_id), others, strict=False),
        ]:
            if token is not None:
                add(token)
        writer.add_array("tokenizer.ggml.eos_token_ids", self._stops)  # Only Ollama reads this list.
        suppressed = self._sampling.rules.get("suppress_tokens", ())
        if suppressed := [each for each in suppressed if each < len(self._vocabulary.tokens)]:
            writer.add_array("tokenizer.ggml.suppress_tokens", suppressed)
        writer.add_add_bos_token(self._added_bos is not None)
        writer.add_add_eos_token(False)
        if self._chat_template is not None:
            writer.add_chat_template(self._chat_template)

    def _write_modelfile(self, out: Path, receipt: Receipt, license: License) -> tuple[Path | None, str]:
        """Return the path of the Modelfile, if there is one, and the reason if it was not written."""
        path = modelfile.modelfile_path(out)
        if not receipt.may_replace(path):
            return (
                path,
                f"{path} has been edited, or is not from an export of this run, so it is left unchanged",
            )
        if self._architecture.name in modelfile.ALWAYS_CHAT and not self._has_own_template:
            path.unlink(missing_ok=True)
            return None, (
                "there is no Modelfile, because Ollama would wrap every prompt in a chat format that this model has"
                " not learned; use llama.cpp"
            )
        if self._ollama_template is None:
            path.unlink(missing_ok=True)
            return None, (
                "there is no Modelfile, because the chat template cannot be translated for Ollama;"
                " llama.cpp uses the original"
            )
        ends = [self._vocabulary.tokens[token] for token in self._stops if self._is_special(token)]
        text = modelfile.modelfile_text(
            out,
            template=self._ollama_template,
            stops=[*ends, *self._sampling.stop_strings],
            sampling=_parameters(self._sampling),
            licenses=license.texts,
        )
        with receipt.replacing(path) as partial:
            write_text(partial, text)
        return path, ""

    def _is_special(self, token: int) -> bool:
        return self._vocabulary.types[token] in (gguf.TokenType.CONTROL, gguf.TokenType.USER_DEFINED)

    def _notes(self) -> Iterator[str]:
        architecture = self._architecture
        if architecture.is_multimodal:
            yield "the file holds only the text decoder, so the model does not accept images"
        if architecture.context < architecture.config.max_position_embeddings:
            yield (
                f"the context is limited to {architecture.context:,} tokens, because llama.cpp does not apply this"
                " model's sliding window"
            )


def _typical_prompt(encoder: ModelEncoder) -> str:
    try:
        return encoder.prompt_text(placeholder_conversation(2))
    except RefusedDocument:
        return ""


def _special_tokens(encoder: ModelEncoder) -> dict[str, int]:
    """Return the ids of the tokens named bos, eos, unk and pad, as far as the model has them."""
    texts = encoder.template.special_tokens
    ids = {name.removesuffix("_token"): encoder.tokenizer.token_to_id(text) for name, text in texts.items()}
    return {name: token for name, token in ids.items() if token is not None}


def _added_bos(encoder: ModelEncoder, prompt: str) -> int | None:
    """Return the token that llama.cpp must put before every prompt. A chat template that omits it takes precedence."""
    tokenizer = encoder.tokenizer
    bare, full = (tokenizer.encode("a", add_special_tokens=add).ids for add in (False, True))
    if full[: len(bare)] == bare or (prompt and not prompt.startswith(tokenizer.id_to_token(full[0]))):
        return None
    return int(full[0])


def _parameters(sampling: Sampling) -> dict[str, float]:
    """Return the settings under Ollama's names. Its defaults and those of llama.cpp are not transformers'."""
    return {
        "temperature": sampling.temperature,
        "top_k": sampling.top_k,
        "top_p": sampling.filters.get("top_p", 1.0),
        "min_p": sampling.filters.get("min_p", 0.0),
        "repeat_penalty": sampling.rules.get("repetition_penalty", 1.0),
    } | ({"num_predict": sampling.max_new_tokens} if sampling.max_new_tokens else {})


def _describe_sampling(writer: gguf.GGUFWriter, sampling: Sampling) -> None:
    values = _parameters(sampling)
    writer.add_sampling_temp(values["temperature"])
    writer.add_sampling_top_k(sampling.top_k)
    writer.add_sampling_top_p(values["top_p"])
    writer.add_sampling_min_p(values["min_p"])
    writer.add_sampling_penalty_repeat(values["repeat_penalty"])
