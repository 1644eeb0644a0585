"""Wrap ``benchmarks.internet`` so that a test is skipped if the network cannot be built."""

import contextlib
from collections.abc import Iterator, Sequence

import pytest

from benchmarks import internet as namespaces
from benchmarks.internet import Host, Place

__all__ = ["Host", "Place", "internet", "internet_hosts"]


@contextlib.contextmanager
def internet_hosts(places: Sequence[Place]) -> Iterator[list[Host]]:
    """Yield one host for each place, in order."""
    with contextlib.ExitStack() as cleanup:
        try:
            hosts = cleanup.enter_context(namespaces.internet(places))
        except namespaces.Unavailable as error:
            pytest.skip(str(error))
        yield hosts


@contextlib.contextmanager
def internet(places: Sequence[Place]) -> Iterator[list[str]]:
    """Like ``internet_hosts``, but yield only the names of the hosts' namespaces."""
    with internet_hosts(places) as hosts:
        yield [host.namespace for host in hosts]
