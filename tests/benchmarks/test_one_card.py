"""The benchmark for one card, at a tiny size on the CPU."""

import pytest

from benchmarks.quality.one_card.__main__ import main
from benchmarks.quality.pretraining import baselines, replay, rows
from benchmarks.quality.pretraining.timing import Cycle, Input, TimedMerge
from tests.training.tiny_models import save_model

pytestmark = pytest.mark.system

PAIR = Cycle(
    duration_s=40,
    merges=[
        TimedMerge([at], [Input(0, 10 * at, 9), Input(1, 10 * at, 9)], [10 * at + 8] * 2) for at in range(4)
    ],
    busy_share=1,
    away_s=0,
    sent_bytes_per_s=0,
)


@pytest.mark.parametrize("job", [["pretraining", "--size", "100K"], ["language", "--rank", "2"]])
def test_it_forecasts_resumes_and_prints_the_table(job, tmp_path, monkeypatch, capsys):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("benchmarks.quality.one_card.job.release_unused_models", lambda _: None)
    monkeypatch.setattr(rows, "stored_cycle", lambda *_: PAIR)
    monkeypatch.setattr(baselines, "RATE_POWERS", range(1))
    monkeypatch.setattr(baselines, "BATCH_POWERS", range(3, 4))
    for module in (baselines, replay):
        monkeypatch.setattr(module, "CURVE_SHARES", (1.0,))
    save_model(tmp_path / "model", "llama")
    (tmp_path / "text.txt").write_text("".join(f"file {number} line {number}\n" for number in range(20_000)))
    arguments = [*job, "--model", "model", "--data", "text.txt", "--members", "2", "--shorten", "5000"]
    arguments += ["--device", "cpu"]
    with monkeypatch.context() as patch:
        patch.setattr(baselines.Baseline, "_measure", interrupt)
        with pytest.raises(SystemExit, match="repeat the command"):
            main(arguments)
    assert "all runs take about" in capsys.readouterr().err
    monkeypatch.setattr(rows.Row, "replay", interrupt)  # The swarm's result is stored.
    main(arguments)
    assert "| 2 members |" in capsys.readouterr().out
