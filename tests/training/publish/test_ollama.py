"""Ollama imports an export from its Modelfile, builds the chat template's prompts, and generates what the model does.

These tests need the program ollama on PATH. They start their own server on loopback.
"""

import json
import os
import shutil
import socket
import subprocess
import time
import urllib.request

import pytest
import torch

from tests.training.publish.chat_templates import TEMPLATES, render
from tests.training.publish.gguf_models import GEMMA, MODELS, TEMPLATE, exported

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(shutil.which("ollama") is None, reason="Ollama is not installed"),
]

OPTIONS = {"num_ctx": 256, "num_thread": 1, "num_gpu": 0, "temperature": 0, "num_predict": 1}
TURNS = [
    {"role": "assistant" if number % 2 else "user", "content": f"The parrot's {number} coins"}
    for number in range(5)
]


class Ollama:
    def __init__(self, home, port):
        self.address = f"127.0.0.1:{port}"
        self.env = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "OLLAMA_HOST": self.address,
            "OLLAMA_NO_CLOUD": "1",
            "OLLAMA_MAX_LOADED_MODELS": "1",
        }

    def create(self, model):
        command = ["ollama", "create", "tuned", "-f", model.with_suffix(".Modelfile")]
        done = subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stderr

    def ask(self, path, **fields):
        body = json.dumps({"model": "tuned", "stream": False, "options": OPTIONS} | fields).encode()
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.address}/api/{path}", body, timeout=120) as reply:
            return json.load(reply)


@pytest.fixture(scope="module")
def ollama(tmp_path_factory):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    client = Ollama(tmp_path_factory.mktemp("ollama"), port)
    with subprocess.Popen(["ollama", "serve"], env=client.env, stdout=subprocess.DEVNULL) as server:
        try:
            for _ in range(600):
                with socket.socket() as probe:
                    if probe.connect_ex(("127.0.0.1", port)) == 0:
                        break
                time.sleep(0.1)
            yield client
        finally:
            server.terminate()


@pytest.mark.parametrize("kind", TEMPLATES)
def test_prompts_match_the_chat_template(ollama, tmp_path, kind):
    model, task = exported(tmp_path, "llama3", template=TEMPLATES[kind])
    ollama.create(model)
    for system in ([], [{"role": "system", "content": "Be brief."}]):
        for count in (1, 3, 5):
            messages = [*system, *TURNS[:count]]
            expected = render(TEMPLATES[kind], messages)
            prompt = ollama.ask("chat", messages=messages, _debug_render_only=True)["_debug_info"]
            assert prompt["rendered_template"] == expected.removeprefix("<s>")
    tokens = task.pretrained.open_tokenizer().encode(expected, add_special_tokens=False).ids
    assert ollama.ask("chat", messages=messages)["prompt_eval_count"] == len(tokens)


@pytest.mark.parametrize("name", [name for name in MODELS if not name.startswith(("gemma4", "qwen3_5"))])
def test_next_token_has_the_same_probability(ollama, tmp_path, name):
    # Ollama's sliding window is one token wider than that of transformers and llama.cpp, so it must not apply.
    wide = GEMMA | {"sliding_window": 128}
    changes = {"gemma3_text": wide, "gemma3": {"text_config": wide}}.get(name, {})
    model, task = exported(tmp_path, name, template=TEMPLATE, **changes)
    ollama.create(model)
    reply = ollama.ask("chat", messages=TURNS[:1], logprobs=True)
    tokens = (
        task.pretrained.open_tokenizer().encode(render(TEMPLATE, TURNS[:1]), add_special_tokens=False).ids
    )
    assert reply["prompt_eval_count"] == len(tokens)
    with torch.no_grad():
        expected = task.model(torch.tensor([tokens]))[0, -1].log_softmax(0).max()
    assert reply["logprobs"][0]["logprob"] == pytest.approx(float(expected), abs=0.02)
