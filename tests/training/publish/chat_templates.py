"""Chat templates with the irregularities that popular models have, and a way to render them."""

from jinja2.sandbox import ImmutableSandboxedEnvironment

from gossamer.training.data.documents import RefusedDocument
from tests.training.publish.gguf_models import TEMPLATE

_SPLIT_SYSTEM = (
    "{% set system = messages[0].content if messages[0].role == 'system' else '' %}"
    "{% set turns = messages[1:] if system else messages %}"
)

TEMPLATES = {
    "regular": TEMPLATE,
    "default system message": (
        '{% if messages[0].role != \'system\' %}{{ \'<|turn|>system\\nSay """hi""" {{ .Prompt }} \\\\ é<|done|>\' }}'
        "{% endif %}" + TEMPLATE.removeprefix("{{ bos_token }}")
    ),
    "system message in the first question": _SPLIT_SYSTEM
    + (
        "{{ bos_token }}{% for m in turns %}{{ '<|turn|>' + m.role + '\n' }}"
        "{{ system + '\n\n' if system and loop.first else '' }}{{ m.content + '<|done|>\n' }}{% endfor %}"
        "{{ '<|turn|>assistant\n' if add_generation_prompt else '' }}"
    ),
    "system message in the last question": _SPLIT_SYSTEM
    + (
        "{{ bos_token }}{% for m in turns %}{% if m.role == 'user' %}"
        "[Q] {{ system + '\n\n' if system and loop.last else '' }}{{ m.content }}[A]"
        "{% else %} {{ m.content + eos_token }}{% endif %}{% endfor %}"
    ),
}

NUMBERED = "{% for m in messages %}{{ loop.index }}. {{ m.content + eos_token }}{% endfor %}"
"""Cannot be translated for Ollama."""


def render(template: str, messages: list[dict[str, str]]) -> str:
    def refuse(why: str) -> None:
        raise RefusedDocument(why)

    return (
        ImmutableSandboxedEnvironment()
        .from_string(template)
        .render(
            messages=messages,
            bos_token="<s>",
            eos_token="</s>",
            add_generation_prompt=True,
            raise_exception=refuse,
        )
    )
