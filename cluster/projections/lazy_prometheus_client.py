"""Builds Prometheus metric families with `prometheus_client`.

The library imports an HTTP server and takes 2 MiB, so it is loaded on the first scrape.
"""

import asyncio
import sys
from collections.abc import Iterable, Sequence

lazy from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

LIBRARY = "prometheus_client"


async def load() -> None:
    """Imports the library in a thread, because the import would stall the event loop."""
    if LIBRARY not in sys.modules:
        await asyncio.to_thread(__import__, LIBRARY)


def gauge(
    name: str, text: str, value: float | None = None, *, labels: Sequence[str] | None = None
) -> GaugeMetricFamily:
    from prometheus_client.core import GaugeMetricFamily

    return GaugeMetricFamily(name, text, value, labels)


def counter(
    name: str, text: str, value: float | None = None, *, labels: Sequence[str] | None = None
) -> CounterMetricFamily:
    from prometheus_client.core import CounterMetricFamily

    return CounterMetricFamily(name, text, value, labels)


def histogram(name: str, text: str, buckets: Sequence[tuple[str, float]], total: float) -> Metric:
    from prometheus_client.core import HistogramMetricFamily

    return HistogramMetricFamily(name, text, buckets, total)


def content_type() -> str:
    from prometheus_client.exposition import CONTENT_TYPE_LATEST

    return CONTENT_TYPE_LATEST


def render_metrics(families: Iterable[Metric]) -> bytes:
    """Renders these families and the process metrics in Prometheus' text format."""
    from prometheus_client.exposition import generate_latest
    from prometheus_client.process_collector import ProcessCollector
    from prometheus_client.registry import Collector

    class Page(Collector):
        def collect(self) -> Iterable[Metric]:
            return [*families, *ProcessCollector(registry=None).collect()]

    return generate_latest(Page())
