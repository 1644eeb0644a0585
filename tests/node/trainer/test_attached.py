"""The node's view of a program that serves commands only when the test lets it."""

import contextlib
import random
import socket
import struct
import threading

import pytest
import torch

from gossamer.common.errors import DiskFull, GossamerError
from gossamer.node.compute import ThreadCompute
from gossamer.node.trainer import link, program_handle, protocol, shared_buffer
from gossamer.node.trainer.buffer_state import Change
from gossamer.node.trainer.channel import LOOPBACK, Channel, ChannelClosed, ChannelListener, encode
from gossamer.node.trainer.endpoint import Endpoint
from gossamer.node.trainer.link import TrainerLink
from gossamer.node.trainer.program_handle import ProgramHandle
from gossamer.training.inner.learner import WeightsUnavailable
from gossamer.training.inner.trainer import CheckpointError
from gossamer.training.spec.defaults import custom_run
from gossamer.training.spec.models import CustomSpec
from gossamer.training.spec.tensor_table import TensorEntry, pack_table

COUNT = 8
SPEC = custom_run(
    "own", CustomSpec(tensors=pack_table([TensorEntry("w", (COUNT,), "bias")]), parameters=COUNT)
)


def filled(value):
    return torch.full((COUNT,), float(value))


def shift(merged, base):
    return Change([(0, filled(merged), filled(base))], discards=False, is_whole=True)


@contextlib.contextmanager
def channels():
    with contextlib.closing(ChannelListener()) as listener:
        theirs = Channel.connect(listener.port, listener.token)
        ours = listener.accept(60)
    with contextlib.closing(ours), contextlib.closing(theirs):
        yield ours, theirs


class Program:
    def __init__(self, ours, theirs, value):
        self.weights, self.served, self.gone = filled(value), [], threading.Event()
        self.endpoint = Endpoint(theirs, on_command=lambda job: None, progress=lambda: protocol.Progress(0))
        self.endpoint.start()
        self.link = TrainerLink(ours, lambda event: self.gone.set())

    def serve(self, count=1):
        for _ in range(count):
            with self.endpoint.changed:
                assert self.endpoint.changed.wait_for(lambda: self.endpoint.jobs, 60)
            job, buffer = self.endpoint.next_job(), self.endpoint.buffer
            match job.command:
                case protocol.Read():
                    buffer.copy_(self.weights)
                case protocol.Write():
                    self.weights.copy_(buffer)
                case protocol.Add():
                    self.weights[job.command.span] += buffer[job.command.span]
            self.served.append(type(job.command).__name__)
            self.endpoint.reply(job)

    def serving(self, count, work):
        thread = threading.Thread(target=self.serve, args=(count,))
        thread.start()
        try:
            return work()
        finally:
            thread.join()

    def die(self):
        self.endpoint.channel.close()
        assert self.gone.wait(60)


@pytest.fixture
def start():
    with contextlib.ExitStack() as stack:
        yield lambda value: Program(*stack.enter_context(channels()), value)


@pytest.fixture
def attached(start, tmp_path, monkeypatch):
    monkeypatch.setattr(program_handle, "STALLED_S", 60.0)
    learner, program = ProgramHandle(SPEC, ThreadCompute(), tmp_path), start(1)
    learner.attach(program.link, keeps_its_weights=True)
    return learner, program


def test_merges_during_a_stall_arrive_as_one_change(attached):
    learner, program = attached
    for merge in range(5):
        learner.apply(shift(merge + 2, merge + 1))
    program.weights += 0.5  # A step that the node knows nothing about.
    assert not learner.is_up_to_date
    assert torch.equal(program.serving(2, learner.copy), filled(6.5))
    assert program.served == ["Add", "Read"]
    assert learner.is_up_to_date


def test_changes_to_separate_ranges_arrive_as_one_and_leave_the_gaps(attached):
    learner, program = attached
    program.endpoint.buffer.fill_(99)
    for at in (3, 1, 5):
        block = at, torch.ones(1), torch.zeros(1)
        learner.apply(Change([block], discards=False, is_whole=False, span=slice(at, at + 1)))
    program.serve()
    assert program.weights[:7].tolist() == [1, 2, 1, 2, 1, 2, 1]


def test_a_change_that_was_applied_is_not_applied_again(attached):
    learner, program = attached
    for merge in range(3):
        learner.apply(shift(merge + 2, merge + 1))
        program.serve()
    assert torch.equal(program.weights, filled(4))


def test_a_stalled_program_is_not_waited_for_and_keeps_its_pending_change(attached, monkeypatch):
    learner, program = attached
    monkeypatch.setattr(program_handle, "STALLED_S", 0.01)
    learner.apply(shift(3, 1))
    with pytest.raises(WeightsUnavailable, match="not taking steps", check=lambda error: error.is_routine):
        learner.copy()
    program.serve()
    assert (program.served, list(program.endpoint.jobs)) == (["Add"], [])
    assert torch.equal(program.weights, filled(3))


def test_a_suspended_program_is_disconnected(attached, monkeypatch):
    learner, program = attached
    monkeypatch.setattr(link, "ANSWER_S", 0.01)
    with program.endpoint.changed:  # Its receiving thread cannot answer.
        learner.apply(shift(3, 1))
        learner.apply(shift(4, 3))
    assert program.link.is_closed
    assert torch.equal(learner.copy(), filled(4))
    assert torch.equal(program.endpoint.buffer, filled(2)), "the node no longer writes where it may read"


def test_after_a_death_the_next_merge_gives_the_weights_for_the_next_program(attached, start):
    learner, program = attached
    program.die()
    assert not learner.has_weights
    with pytest.raises(WeightsUnavailable):
        learner.checkpoint()
    learner.add(None, filled(0.1))
    assert not learner.has_weights, "a mix cannot replace the weights"
    learner.apply(shift(7, 5))
    learner.apply(shift(8, 7))
    successor = start(-1)
    learner.attach(successor.link)
    successor.serve()
    assert torch.equal(successor.weights, filled(8))


async def test_the_node_keeps_the_steps_of_a_program_that_leaves(attached, tmp_path):
    learner, program = attached
    program.weights += 0.25
    program.serving(1, learner.detach)
    program.die()
    learner.apply(shift(3, 1))
    learner.step = learner.tokens = 12
    restarted = ProgramHandle(SPEC, ThreadCompute(), tmp_path)
    saved = b"".join(map(bytes, learner.checkpoint()[1]))
    await restarted.restore(saved)
    assert restarted.step == 12
    assert torch.equal(restarted.copy(), filled(3.25))
    with pytest.raises(CheckpointError, match="another run"):
        await ProgramHandle(custom_run("other", SPEC.model), ThreadCompute(), tmp_path).restore(saved)


def test_weights_that_have_diverged_are_neither_contributed_nor_kept(attached, start):
    learner, program = attached
    program.weights[3] = float("inf")
    with pytest.raises(WeightsUnavailable, match="not finite"):
        program.serving(1, learner.copy)
    assert program.link.is_closed
    assert not learner.has_weights
    program = start("nan")
    learner.attach(program.link, keeps_its_weights=True)
    program.serving(1, learner.detach)
    assert not learner.has_weights


def test_without_shared_memory_the_buffer_is_a_file_that_is_not_left_behind(
    start, tmp_path, monkeypatch, log_entries
):
    (tmp_path / "shm").mkdir()
    monkeypatch.setattr(shared_buffer, "SHARED_MEMORY", tmp_path / "shm")
    monkeypatch.setattr(shared_buffer, "SHARED_MEMORY_SHARE", 0.0)
    learner, program = ProgramHandle(SPEC, ThreadCompute(), tmp_path), start(1)
    learner.write(filled(2))
    learner.attach(program.link)
    program.serve()
    assert torch.equal(program.weights, filled(2))
    assert "too little shared memory" in log_entries[0]["event"]
    assert [path.name for path in tmp_path.rglob("*")] == ["shm"]
    with pytest.raises(DiskFull, match="no room") as refused, shared_buffer.buffer_file(1 << 58, tmp_path):
        pass
    assert "--shm-size" in refused.value.fix


def test_a_connection_without_the_token_is_refused():
    with (
        contextlib.closing(ChannelListener()) as listener,
        contextlib.closing(Channel.connect(listener.port, bytes(32))),
    ):
        assert listener.accept(60) is None


def test_frames_of_any_size_arrive_whole_and_in_order():
    rng = random.Random(0)
    payloads = [rng.randbytes(rng.choice([0, 1, 4083, 4084, 4096, 4097, 300_000])) for _ in range(200)]
    with channels() as (ours, theirs):
        sender = threading.Thread(target=lambda: [theirs.send(n, [each]) for n, each in enumerate(payloads)])
        sender.start()
        assert [ours.receive(int) for _ in payloads] == list(enumerate(payloads))
        sender.join()


def test_damaged_frames_end_the_connection():
    rng, outcomes = random.Random(0), set()
    message = encode(
        protocol.Request(
            1, protocol.Train(5, division=protocol.DataDivision(protocol.ReadingState(b"", [1], 1), 2.0, []))
        )
    )
    for _ in range(300):
        frame = bytearray(struct.pack("<IQ", len(message), 0) + message)
        frame[rng.choice([*range(6), *range(9, len(frame))])] = rng.randrange(256)
        with socket.create_server((LOOPBACK, 0)) as server:
            with socket.create_connection(server.getsockname()) as sender:
                sender.sendall(frame)
            with contextlib.closing(Channel(server.accept()[0])) as channel:
                try:
                    outcomes.add(type(channel.receive(protocol.Request)[0]))
                except ChannelClosed:
                    outcomes.add(ChannelClosed)
    assert outcomes == {protocol.Request, ChannelClosed}


def test_an_error_keeps_its_class_even_if_the_node_has_not_imported_it():
    error = protocol.Failure.of(DiskFull("what", why="why", fix="fix")).as_error()
    assert (type(error), error.what, error.why, error.fix) == (DiskFull, "what", "why", "fix")
    unknown = protocol.Failure(["Unheard", "DiskFull", "HomeError", "GossamerError"], "", "", "").as_error()
    assert type(unknown).__name__ == "Unheard"
    assert isinstance(unknown, DiskFull | GossamerError)
