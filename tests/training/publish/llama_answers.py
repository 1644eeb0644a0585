"""The greedy answer of llama.cpp. It loses output if it exits quickly, so it is read while it waits for input."""

import subprocess

END = "\n> "
"""What it prints when it waits in a chat."""
USUAL = "--temp 0 --no-display-prompt --threads 1 --device none -c 256"


def llama_answer(model, prompt, count, *options, is_chat=True):
    mode = ["--jinja", "-cnv"] if is_chat else ["-no-cnv", "--interactive", "--in-prefix", END]
    command = ["llama-completion", "-m", model, "-p", prompt, "-n", str(count), *USUAL.split(), *mode]
    pipe, printed = subprocess.PIPE, b""
    with subprocess.Popen([*command, *options], stdin=pipe, stdout=pipe) as process:
        try:
            while not printed.endswith(END.encode()):
                more = process.stdout.read1()
                assert more, f"llama.cpp exited after printing {printed}"
                printed += more
        finally:
            process.kill()
    return printed.decode(errors="replace").removesuffix(END)
