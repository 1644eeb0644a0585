"""Protocol negotiation: acceptance, rejection and malformed input."""

from collections.abc import Callable

import pytest
import trio
import trio.testing

from gossamer.common.errors import GossamerError, MalformedMessage, ProtocolUnsupported
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.multistream import PROPOSALS_MAX, answer, propose, select


async def test_supported_protocol_is_accepted() -> None:
    left, right = trio.testing.memory_stream_pair()
    agreed = []

    async def listen() -> None:
        agreed.append(await answer(right, {"/a/1", "/" + "b" * 200}))

    for protocol in ("/a/1", "/" + "b" * 200):  # one-byte and two-byte length prefixes
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listen)
            await select(left, protocol)
    assert agreed == ["/a/1", "/" + "b" * 200]


async def test_unsupported_protocol_is_rejected() -> None:
    left, right = trio.testing.memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(answer, right, {"/a/1"})
        with pytest.raises(ProtocolUnsupported):
            await select(left, "/b/1")
        nursery.cancel_scope.cancel()


async def test_proposals_are_limited() -> None:
    left, right = trio.testing.memory_stream_pair()
    await left.send_all(b"\x13/multistream/1.0.0\n" + b"\x03/x\n" * PROPOSALS_MAX)
    with pytest.raises(ProtocolUnsupported):
        await answer(right, {"/a/1"})


HEADER = b"\x13/multistream/1.0.0\n"


async def test_a_second_proposal_may_follow_a_refusal() -> None:
    left, right = trio.testing.memory_stream_pair()
    await left.send_all(HEADER + b"\x03/x\n" * (PROPOSALS_MAX - 1) + b"\x05/a/1\nhello")
    assert await answer(right, {"/a/1"}) == "/a/1"
    assert await right.receive_some() == b"hello"
    reply = await left.receive_some()
    assert reply == HEADER + b"\x03na\n" * (PROPOSALS_MAX - 1) + b"\x05/a/1\n"


@pytest.mark.parametrize("ahead", [b"\x00\x00\x00\x05hello", b"\x05hello", b"\x05hel", b""])
async def test_non_proposal_after_rejection_ends_negotiation(ahead: bytes) -> None:
    left, right = trio.testing.memory_stream_pair()
    await left.send_all(HEADER + b"\x03/x\n" + ahead)
    await left.send_eof()
    with pytest.raises(ProtocolUnsupported, match="/x"):
        await answer(right, {"/a/1"})


async def test_data_is_readable_after_dialler_closed_early() -> None:
    left, right = trio.testing.memory_stream_pair()
    await left.send_all(HEADER + b"\x05/a/1\nhello")
    await left.aclose()
    assert await answer(right, {"/a/1"}) == "/a/1"
    assert await right.receive_some() == b"hello"


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x13/multistream/2.0.0\n",
        b"\x00",
        HEADER + b"\x00",
        HEADER + b"\x04/a/1",
        HEADER + b"\x02\xff\n",
        HEADER + b"\xff\xff\xff\xff\xff\xff\xff\xff\x7f",
        HEADER + b"\x81\x02" + b"x" * 257,
    ],
)
async def test_malformed_negotiation_is_rejected(data: bytes) -> None:
    left, right = trio.testing.memory_stream_pair()
    await left.send_all(data)
    await left.send_eof()
    with pytest.raises(MalformedMessage if len(data) > 20 and data.startswith(HEADER) else GossamerError):
        await answer(right, {"/a/1"})


# --- optimistic negotiation ---------------------------------------------------------------------------------


class Sink:
    """Records what a stream sends."""

    def __init__(self) -> None:
        self.sent: list[bytes | str] = []

    def sendable(self, *, long: bool) -> bool:
        return True

    async def wait_sendable(self, *, long: bool) -> None:
        pass

    def send_data(self, stream: FlowStream, payload: memoryview) -> None:
        self.sent.append(bytes(payload))

    def send_credit(self, stream: FlowStream, count: int) -> None:
        self.sent.append("credit")

    def send_eof(self, stream: FlowStream) -> None:
        self.sent.append("end")

    def send_reset(self, stream: FlowStream) -> None:
        self.sent.append("reset")

    def forget(self, stream: FlowStream) -> None:
        pass


PROPOSED = HEADER + b"\x05/a/1\n"
TIMEOUT_S = 15.0


async def proposed() -> tuple[FlowStream, Sink]:
    sink = Sink()
    stream = FlowStream(sink, 1, credit=1 << 18, window_bytes=1 << 18, timeout_s=TIMEOUT_S)
    await propose(stream, "/a/1")
    return stream, sink


async def test_sending_does_not_wait_for_acceptance() -> None:
    stream, sink = await proposed()
    assert stream.send_now(b"question")
    await stream.send_all(b"!")
    await stream.send_eof()
    assert sink.sent == [PROPOSED, b"question", b"!", "end"]
    assert not stream.agreed


@pytest.mark.parametrize("at", range(1, len(PROPOSED) + 1))
async def test_reply_may_be_split_anywhere(at: int) -> None:
    stream, _ = await proposed()
    received = []

    async def receive() -> None:
        received.append(await stream.receive_some())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(receive)
        await trio.testing.wait_all_tasks_blocked()
        stream.deliver(PROPOSED[:at])
        assert stream.agreed is (at == len(PROPOSED))
        await trio.testing.wait_all_tasks_blocked()
        stream.deliver(PROPOSED[at:] + b"and")
        assert stream.agreed
    stream.deliver(b"more")
    assert received == [b"and"]
    assert await stream.receive_some() == b"more"


Answer = Callable[[FlowStream], None]


def replies(*chunks: bytes) -> Answer:
    def answer_with(stream: FlowStream) -> None:
        for chunk in chunks:
            stream.deliver(chunk)

    return answer_with


@pytest.mark.parametrize(
    ("answer_with", "error", "why", "sends_reset"),
    [
        (replies(HEADER + b"\x03na\n"), ProtocolUnsupported, "does not speak /a/1", True),
        (
            replies(HEADER, b"\x03na\n" + b"and more", b"of it"),
            ProtocolUnsupported,
            "does not speak /a/1",
            True,
        ),
        (replies(HEADER + b"\x05/b/1\n"), ProtocolUnsupported, "does not speak /a/1", True),
        (replies(b"\x13/multistream/2.0.0\n"), trio.BrokenResourceError, "multistream", True),
        (replies(b"HTTP/1.1 400 Bad Request\r\n" * 20), trio.BrokenResourceError, "newline", True),
        (replies(HEADER + b"\x00"), trio.BrokenResourceError, "line of 0 bytes", True),
        (replies(b"\xff" * 50_000), trio.BrokenResourceError, "line of", True),
        (replies(HEADER), trio.BrokenResourceError, "did not answer within 15 s", True),
        (lambda _: None, trio.BrokenResourceError, "did not answer within 15 s", True),
        (FlowStream.deliver_eof, trio.BrokenResourceError, "without an answer", True),
        (
            lambda stream: stream.mark_broken("they reset it"),
            trio.BrokenResourceError,
            "they reset it",
            False,
        ),
    ],
)
async def test_failed_negotiation_fails_reads_and_writes(
    autojump_clock: object, answer_with: Answer, error: type[Exception], why: str, sends_reset: bool
) -> None:
    stream, sink = await proposed()
    answer_with(stream)
    started = trio.current_time()
    with pytest.raises(error, match=why):
        await stream.wait_agreed()
    for _ in range(2):
        with pytest.raises(error, match=why):
            await stream.receive_some()
    with pytest.raises(error, match=why):
        await stream.send_all(b"x")
    assert trio.current_time() - started == (TIMEOUT_S if "within" in why else 0)
    assert sink.sent[1:] == ["reset"] * sends_reset
    stream.close()
    with pytest.raises(trio.ClosedResourceError):
        await stream.receive_some()


async def test_rejection_wakes_blocked_sender() -> None:
    stream, _ = await proposed()
    async with trio.open_nursery() as nursery:

        async def send() -> None:
            with pytest.raises(ProtocolUnsupported):
                await stream.send_all(bytes(1 << 20))

        nursery.start_soon(send)
        await trio.testing.wait_all_tasks_blocked()
        stream.deliver(HEADER + b"\x03na\n")


async def test_close_during_negotiation_wakes_reader(autojump_clock: object) -> None:
    stream, sink = await proposed()
    started = trio.current_time()
    async with trio.open_nursery() as nursery:

        async def read() -> None:
            with pytest.raises(trio.ClosedResourceError):
                await stream.receive_some()

        nursery.start_soon(read)
        await trio.testing.wait_all_tasks_blocked()
        stream.close()
    assert trio.current_time() == started
    assert sink.sent[1:] == ["end", "reset"]


async def test_a_cancelled_first_read_loses_nothing(autojump_clock: object) -> None:
    stream, _ = await proposed()
    with trio.move_on_after(1):
        await stream.receive_some()
    stream.deliver(PROPOSED[:10])
    with trio.move_on_after(1):
        await stream.receive_some()
    stream.deliver(PROPOSED[10:] + b"there")
    assert await stream.receive_some() == b"there"
