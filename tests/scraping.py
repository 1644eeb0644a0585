"""Scrape a metrics endpoint over HTTP and parse the response with Prometheus' own parser."""

from urllib.request import urlopen

import trio
from prometheus_client.parser import text_string_to_metric_families

SCRAPE_S_MAX = 10.0


async def scrape(port: int) -> dict[str, float]:
    """Return the samples served on ``port``, keyed by name and label values, such as ``gossamer_members alive``."""

    def fetch() -> str:
        with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=SCRAPE_S_MAX) as response:
            return response.read().decode()

    text = await trio.to_thread.run_sync(fetch)
    return {
        " ".join([sample.name, *sample.labels.values()]): sample.value
        for metric in text_string_to_metric_families(text)
        for sample in metric.samples
    }
