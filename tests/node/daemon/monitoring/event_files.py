"""Reads the scalars in a TensorBoard event file."""

from gossamer.node.daemon.monitoring.tensorboard import FILE_NAME, _intact_events


def scalars_in(folder):
    data = (folder / FILE_NAME).read_bytes()
    events, ends = zip(*_intact_events(data), strict=True)
    assert ends[-1] == len(data)
    assert [bool(event.file_version) for event in events] == [True] + [False] * (len(events) - 1)
    return [(value.tag, event.step, value.simple_value) for event in events for value in event.summary.value]
