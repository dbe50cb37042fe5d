"""Helpers that register Prometheus metrics and record their metadata for the generated docs."""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    GCCollector,
    Histogram,
    Metric,
    PlatformCollector,
    ProcessCollector,
    disable_created_metrics,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from agent import logs

#: A callback that reads a metric. It returns a number, or None to omit the metric from the scrape.
#: For a metric with labels, it returns a number per series: ``{("IPv4",): 3, ("IPv6",): 0}``.
Reader = Callable[[], float | Mapping[tuple[str, ...], float] | None]

#: Default histogram buckets, doubling from 1 ms to about 16 s. They match the buckets of
#: kube-proxy's sync duration metric.
_DEFAULT_BUCKETS = tuple(0.001 * 2**power for power in range(15))


class Declaration(NamedTuple):
    """A metric's metadata, from which its row in docs/reference/metrics.md is generated."""

    type: Literal["counter", "gauge", "histogram"]
    name: str
    help: str
    labels: tuple[str, ...]


class ScrapedMetric(Collector):
    """A counter or gauge whose values come from a function at each scrape."""

    def __init__(self, declaration: Declaration) -> None:
        self._declaration = declaration
        self._read: Reader = lambda: None

    def read_from(self, function: Reader) -> None:
        """Set the callback that supplies the values. Until then, scrapes omit the metric."""
        self._read = function

    def collect(self) -> Iterator[Metric]:
        """Yield the current values. If the callback raises, log the error and omit this metric."""
        kind, name, text, labels = self._declaration
        try:
            values = self._read()
        except Exception:  # noqa: BLE001  logged, and the other metrics are served
            logs.get(component="metrics").exception("cannot read metric", metric=name)
            return
        if values is None:
            return

        create = CounterMetricFamily if kind == "counter" else GaugeMetricFamily
        family = create(name, text, labels=labels)
        by_labels = values if isinstance(values, Mapping) else {(): values}
        for label_values, value in by_labels.items():
            family.add_metric(label_values, value)
        yield family


class _GoHistogram(Histogram):
    """A histogram that labels whole-number buckets as Go's client does: ``le="1"``, not ``"1.0"``.

    Prometheus 2 stores the label verbatim, so queries written for kube-proxy depend on this.
    """

    def collect(self) -> Iterable[Metric]:
        families = list(super().collect())
        for family in families:
            for sample in family.samples:
                if "le" in sample.labels:
                    sample.labels["le"] = sample.labels["le"].removesuffix(".0")
        return families


class MetricSet:
    """Base class for a group of metrics in their own registry, alongside the process metrics.

    ``_counter``, ``_gauge`` and ``_histogram`` take labels as keyword arguments that list the
    values known in advance, such as ``result=("accepted", "rejected")``. Every combination is
    initialized to 0. Pass ``()`` for a label whose values aren't known in advance. That metric's
    series then appear only when first used.
    """

    def __init__(self) -> None:
        # Otherwise each counter and histogram exports an extra ``_created`` series.
        disable_created_metrics()  # type: ignore[no-untyped-call]
        self.registry = CollectorRegistry()
        self.declarations: list[Declaration] = []
        for collector in (ProcessCollector, GCCollector, PlatformCollector):
            collector(registry=self.registry)

    def _counter(self, name: str, text: str, **labels: Sequence[str]) -> Counter:
        self.declarations.append(Declaration("counter", name, text, labels=tuple(labels)))
        return _initialize_series(Counter(name, text, labels, registry=self.registry), labels)

    def _gauge(self, name: str, text: str, **labels: Sequence[str]) -> Gauge:
        self.declarations.append(Declaration("gauge", name, text, labels=tuple(labels)))
        return _initialize_series(Gauge(name, text, labels, registry=self.registry), labels)

    def _histogram(
        self,
        name: str,
        text: str,
        buckets: Sequence[float] = _DEFAULT_BUCKETS,
        /,
        **labels: Sequence[str],
    ) -> Histogram:
        self.declarations.append(Declaration("histogram", name, text, labels=tuple(labels)))
        histogram = _GoHistogram(name, text, labels, buckets=buckets, registry=self.registry)
        return _initialize_series(histogram, labels)

    def _scraped_counter(self, name: str, text: str, labels: tuple[str, ...] = ()) -> ScrapedMetric:
        return self._scraped(Declaration("counter", name, text, labels=labels))

    def _scraped_gauge(self, name: str, text: str, labels: tuple[str, ...] = ()) -> ScrapedMetric:
        return self._scraped(Declaration("gauge", name, text, labels=labels))

    def _scraped(self, declaration: Declaration) -> ScrapedMetric:
        self.declarations.append(declaration)
        metric = ScrapedMetric(declaration)
        self.registry.register(metric)
        return metric


def _initialize_series[M: Counter | Gauge | Histogram](
    metric: M, labels: Mapping[str, Sequence[str]]
) -> M:
    """Initialize a series for every combination of label values, and return the metric."""
    if labels:
        for values in itertools.product(*labels.values()):
            metric.labels(*values)
    return metric
