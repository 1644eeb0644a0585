"""The answer that transformers generates from an exported model."""

import torch
import transformers


def transformers_answer(folder, question, count):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    messages = [{"role": "user", "content": question}]
    inputs = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
    tokens = model.generate(**inputs, do_sample=False, max_new_tokens=count)[
        0, inputs["input_ids"].shape[1] :
    ]
    ends = model.generation_config.eos_token_id
    return tokenizer.decode([token for token in tokens.tolist() if token not in ends]).lstrip()
