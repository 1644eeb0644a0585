"""A model is compiled only in long runs, and only if that is correct and faster."""

import dataclasses
import os
import sys
from unittest import mock

import pytest
import torch
from msgspec.structs import replace

from gossamer.node.base import execution_plan
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning import step_time
from gossamer.node.trainer import compiling
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.devices import compiler, speed
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.trainer import Trainer
from gossamer.training.inner.workload import workload_of
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import parse_run_spec
from gossamer.training.spec.sections import AdamWSpec
from tests.devices.runs import FP32, make_run, of_family, relative_error
from tests.training import streamed_runs
from tests.training.conftest import TINY


@pytest.fixture
def trainers(corpus):
    plan = MemoryPlan("fp32", None, rows=2)
    return [Trainer.build(parse_run_spec(TINY), corpus, device="cpu", plan=plan) for _ in range(2)]


def use_compiler(monkeypatch, change_output):
    def compiled(function, **_):
        return lambda *arguments: change_output(function(*arguments))

    monkeypatch.setattr(torch, "compile", compiled)


def assert_same_steps(trainer, eager):
    assert trainer.run_slice(3).loss == pytest.approx(eager.run_slice(3).loss, rel=1e-4)
    assert relative_error(trainer.read(), eager.read()) < 1e-3


@pytest.mark.system
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("lora", [False, True], ids=["all weights", "LoRA"])
def test_the_graphs_that_train_are_those_that_were_checked(tmp_path, monkeypatch, lora):
    if lora:
        run = streamed_runs.make_run(tmp_path, streamed_runs.KINDS["dense"])
        optimizer = AdamWSpec(learning_rate=0.01, warmup_steps=0)  # Whitening would amplify rounding errors.
        run = dataclasses.replace(run, spec=replace(run.spec, optimizer=optimizer))
    else:
        run = of_family(make_run(tmp_path), "Qwen3", tmp_path / "qwen", "")
        run = dataclasses.replace(run, spec=replace(run.spec, train=replace(run.spec.train, batch=3)))
    compile_ = torch.compile
    graphs = []
    called = []

    def backend(graph, inputs):
        graphs.append(code := graph.print_readable(print_output=False))  # It includes checkpointed parts.
        compiled = torch._dynamo.lookup_backend("aot_eager")(graph, inputs)
        return lambda *arguments: called.append(code) or compiled(*arguments)

    monkeypatch.setattr(torch, "compile", lambda function, **_: compile_(function, backend=backend))
    trainer = run.trainer("cpu", checkpoint_activations=not lora)
    assert trainer.compile(only_if_faster=False) is None
    # The layers share their graphs. With LoRA, the first differs because its input needs no gradient.
    # Otherwise there are micro-batches of two sizes.
    assert sum("silu" in code for code in graphs) == 2
    checked = graphs.copy()
    called.clear()
    assert_same_steps(trainer, run.trainer("cpu", fast_paths=False))
    assert set(called) == set(checked)
    trainer.evaluate()
    trainer._runner.rows = 3  # No graph has this size.
    trainer.run_slice(1)
    assert trainer.compilation.is_on
    assert graphs == checked


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (mock.Mock(side_effect=RuntimeError("no C++ compiler")), "no C++ compiler"),
        (mock.Mock(side_effect=torch.OutOfMemoryError("out of memory")), "memory"),
        (lambda output: 2 * output - output.detach(), "differ"),
    ],
)
def test_a_faulty_compiler_is_not_used(trainers, monkeypatch, fault, reason):
    use_compiler(monkeypatch, fault)
    assert reason in trainers[0].compile(only_if_faster=False)
    assert_same_steps(*trainers)


def test_a_step_is_repeated_eagerly_if_the_compiler_fails_later(trainers, monkeypatch, log_entries):
    use_compiler(monkeypatch, output := mock.Mock(side_effect=lambda same: same))
    assert trainers[0].compile(only_if_faster=False) is None
    output.side_effect = RuntimeError("cannot compile this shape")
    assert_same_steps(*trainers)
    assert sum("this shape" in entry.get("reason", "") for entry in log_entries) == 1


@pytest.mark.parametrize(("compiled_s", "is_used"), [(0.8, True), (1.0, False), (1.3, False)])
def test_a_compiled_model_must_be_faster(trainers, monkeypatch, compiled_s, is_used):
    compilation, passes_s = trainers[0].compilation, []
    use_compiler(monkeypatch, lambda same: same)
    trial = trainers[0]._trial
    monkeypatch.setattr(
        trainers[0], "_trial", lambda: dataclasses.replace(trial(), clock=lambda: sum(passes_s))
    )
    trainers[0].task.model.register_forward_hook(
        lambda *_: passes_s.append(compiled_s if compilation.is_on else 1)
    )
    assert (trainers[0].compile(only_if_faster=True) is None) == compilation.is_on == is_used


def test_smaller_micro_batches_than_the_checked_ones_end_compilation(trainers, monkeypatch):
    use_compiler(monkeypatch, output := mock.Mock(side_effect=lambda same: same))
    assert trainers[0].compile(only_if_faster=False) is None
    output.side_effect = torch.OutOfMemoryError("out of memory")
    assert_same_steps(*trainers)
    assert not trainers[0].compilation.is_on


def test_only_long_runs_are_compiled(tmp_path, monkeypatch):
    run = make_run(tmp_path)
    work = workload_of(run.spec, Pretrained.read(run.base).config)
    monkeypatch.setattr(speed, "operations_per_s", lambda *_: 1e9)
    monkeypatch.setattr(speed, "operator_s", lambda _: 0.0)

    def compiles(steps, plan=FP32, **settings):
        return compiling.wants_compilation(NodeConfig(**settings), work, plan, torch.device("cpu"), steps)

    assert not compiles(1e9), "the model is tiny"
    monkeypatch.setattr(execution_plan, "COMPILED_PARAMETERS_MIN", 0)
    assert compiles(1e9)
    assert not compiles(100)
    assert compiles(1e9, MemoryPlan("nf4", None, rows=1))
    assert not compiles(1e9, compile=False)
    assert not compiles(1e9, fast_paths=False)
    assert compiles(100, compile=True)


@pytest.mark.parametrize(
    ("device", "setting", "has_failed", "level"),
    [
        ("cpu", None, True, "info"),
        ("cpu", True, True, "warning"),
        ("cuda", None, True, "warning"),
        ("cuda", None, False, "info"),
    ],
)
def test_a_failure_is_a_warning_on_request_and_on_a_gpu(
    monkeypatch, log_entries, device, setting, has_failed, level
):
    monkeypatch.setattr(compiling, "compiler_obstacle", lambda _: None)
    trainer = mock.Mock(device=torch.device(device), compilation=mock.Mock(has_failed=has_failed))
    compiling.compile_model(trainer, NodeConfig(compile=setting))
    trainer.compile.assert_called_once_with(only_if_faster=setting is None)
    assert log_entries[-1]["log_level"] == level


def test_each_missing_tool_is_named_with_its_remedy(tmp_path, monkeypatch, log_entries):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (8, 9))
    monkeypatch.setattr(compiler, "importlib", packages := mock.Mock())
    monkeypatch.setattr(compiler.sysconfig, "get_path", lambda *_: tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setattr(compiler, "ZIG_CC", zig := tmp_path / "gossamer-cc")
    assert "gcc" in compiler.missing_tool("linux").fix
    zig.touch()
    assert "-dev" in compiler.missing_tool("linux").fix
    with mock.patch.dict(compiler.os.environ):
        compiler.prepare_triton()
        assert compiler.os.environ["CC"] == str(zig)
    zig.unlink()
    monkeypatch.setenv("CC", "cc")
    assert "-dev" in compiler.missing_tool("linux").fix
    (tmp_path / "Python.h").touch()
    assert compiler.missing_tool("linux") is None
    packages.util.find_spec.return_value = None
    assert "[huggingface,triton]" in compiler.missing_tool("win32").fix
    compiling.compile_model(mock.Mock(device=torch.device("cuda")), NodeConfig())
    assert [(entry["log_level"], "Triton" in entry["why"]) for entry in log_entries] == [("warning", True)]


@pytest.mark.skipif(sys.platform != "linux", reason="other systems keep their temporary folder")
def test_compiled_code_is_kept_with_the_home_unless_a_folder_was_chosen(tmp_path):
    (outdated := tmp_path / "compiled" / "1.0").mkdir(parents=True)
    (kept := tmp_path / "compiled" / torch.__version__).mkdir()
    with mock.patch.dict(os.environ, {compiling.CACHE_VARIABLE: str(tmp_path)}, clear=True):
        compiling.keep_compiled_code(tmp_path)
        assert os.environ.pop(compiling.CACHE_VARIABLE) == str(tmp_path)
        compiling.keep_compiled_code(tmp_path)
        compiling.keep_compiled_code(tmp_path / "later")
        assert os.environ[compiling.CACHE_VARIABLE] == str(kept)
        assert os.environ["TRITON_CACHE_DIR"] == str(kept / "triton")
    assert (outdated.exists(), kept.exists()) == (False, True)


@pytest.mark.parametrize(("run_s", "step_s"), [(60, 3.0), (3 * 86_400, 2.0)])
def test_a_given_time_is_filled_with_steps_as_they_will_run(tmp_path, monkeypatch, run_s, step_s):
    run = make_run(tmp_path, "")
    cost = mock.Mock(total_s=3.0)
    monkeypatch.setattr(execution_plan, "COMPILED_PARAMETERS_MIN", 0)
    monkeypatch.setattr(execution_plan, "measure_cost", lambda *_: (cost, None))
    monkeypatch.setattr(Trainer, "compile", lambda self, **_: setattr(self.compilation, "is_on", True))
    monkeypatch.setattr(Trainer, "run_slice", lambda self, _: 2.0 if self.compilation.is_on else 3.0)
    monkeypatch.setattr(step_time, "median_s", lambda step, _: step())
    model = step_time.LocalModel(Pretrained.read(run.base), None)
    effort = step_time.effort_for(run_s)
    timed = step_time.step_time(
        run.spec, DataLocation(run.data), model, tmp_path, effort, NodeConfig(device="cpu")
    )
    assert timed.seconds == step_s
