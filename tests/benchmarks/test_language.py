"""The benchmark of teaching a language cuts its models faithfully, and its small spec has the real job's counts."""

import pytest
import torch
import transformers

from benchmarks.quality.language import swarms
from benchmarks.quality.language.cut_model import write_cut_model
from benchmarks.throughput import table
from tests.training.tiny_models import CHATML, save_model

TEXT = "file 12 line 345"


def test_a_cut_model_has_the_same_logits_for_the_tokens_that_it_keeps(tmp_path):
    save_model(tmp_path / "whole", "llama", chat=CHATML)
    write_cut_model(str(tmp_path / "whole"), [[TEXT]], 100, tmp_path / "cut")
    logits = []
    for name in ("whole", "cut"):
        tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / name)
        ids = torch.tensor([tokenizer.encode(TEXT, add_special_tokens=False)])
        model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / name)
        logits.append(model(ids).logits[0][:, ids[0]])
    torch.testing.assert_close(*logits, atol=1e-4, rtol=1e-4)


def test_the_swarms_merge_the_plan_for_an_8b_model():
    spec, swarm = swarms.teaching_spec(), swarms.swarm_of([swarms.Member()] * 4)
    assert (swarm.millions, spec.model_shards, spec.sends_signs) == (416, 4, True)
    assert swarm.alone_s == pytest.approx(table.TEACHING.duration_s, rel=0.05)
