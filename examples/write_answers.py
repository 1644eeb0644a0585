"""Let a chat model answer your questions, and save the conversations as training data for a smaller model.

    python write_answers.py questions.txt --model HuggingFaceTB/SmolLM2-360M-Instruct --out answers.jsonl

The file has one question per line. The model must fit into the memory of your GPU, or into RAM if you have none.
"""

import argparse
import json
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer


def load(name: str) -> tuple[Any, Any]:
    tokenizer = AutoTokenizer.from_pretrained(name, padding_side="left")
    if not tokenizer.chat_template:
        raise ValueError("it has no chat template, so choose an instruct model")
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    model = AutoModelForCausalLM.from_pretrained(name, dtype="auto" if device else torch.float32)
    return model.to(device or "cpu"), tokenizer


def answers(model: Any, tokenizer: Any, questions: list[str], tokens_max: int) -> list[str]:
    """An answer that reaches ``tokens_max`` is returned empty, because it would teach a model to stop midway."""
    chats = [[{"role": "user", "content": question}] for question in questions]
    prompts = tokenizer.apply_chat_template(
        chats, add_generation_prompt=True, enable_thinking=False, padding=True, return_tensors="pt"
    )
    ends = torch.tensor(model.generation_config.eos_token_id or tokenizer.eos_token_id).flatten()
    rows = model.generate(
        **prompts.to(model.device),
        max_new_tokens=tokens_max,
        eos_token_id=ends.tolist(),
        pad_token_id=tokenizer.pad_token_id,
    )
    rows = rows[:, prompts["input_ids"].shape[1] :].cpu()
    return [
        tokenizer.decode(row, skip_special_tokens=True).strip() if torch.isin(row, ends).any() else ""
        for row in rows
    ]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("questions", type=Path)
    parser.add_argument("--model", required=True, help="a name on the Hub, or a folder")
    parser.add_argument("--out", type=Path, default=Path("answers.jsonl"), help="a new file")
    parser.add_argument("--max-tokens", type=int, default=256, help="longer answers are left out")
    parser.add_argument("--batch", type=int, default=32, help="lower it if memory runs out")
    arguments = parser.parse_args()
    if min(arguments.max_tokens, arguments.batch) < 1:
        parser.error("--max-tokens and --batch must be at least 1")
    if arguments.out.exists():
        parser.error(f"{arguments.out} exists: choose another --out")
    try:
        lines = arguments.questions.read_text(encoding="utf-8-sig").splitlines()
    except (OSError, ValueError) as error:
        parser.error(f"cannot read {arguments.questions} as UTF-8 text: {error}")
    questions = [line.strip() for line in lines if line.strip()]
    try:
        model, tokenizer = load(arguments.model)
    except (OSError, ValueError) as error:
        parser.error(f"cannot use {arguments.model}: {error}")
    kept = 0
    with arguments.out.open("x", encoding="utf-8", buffering=1) as out:
        for start in range(0, len(questions), arguments.batch):
            batch = questions[start : start + arguments.batch]
            for question, answer in zip(
                batch, answers(model, tokenizer, batch, arguments.max_tokens), strict=True
            ):
                if answer:
                    turns = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
                    out.write(json.dumps({"messages": turns}) + "\n")
                    kept += 1
            print(f"{start + len(batch):,} of {len(questions):,} questions", flush=True)
    print(f"{arguments.out}: {kept:,} conversations")
    print(f"left out: {len(questions) - kept:,} answers that were empty or longer than --max-tokens")


if __name__ == "__main__":
    main()
