"""The response to `/metrics`: samples of the declared metrics in Prometheus's text format.

    # HELP name meaning
    # TYPE name counter
    name{label="value"} 12

Format 0.0.4, which every version of Prometheus reads.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate

import msgspec

from cfs.core.api.volumes import VOLUMES_MAX
from cfs.fs.metrics.metric import Metric, Type
from cfs.net.histogram import BOUNDS_S, Histogram

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
VALUES_MAX = 1000
"""Maximum number of series per metric; further ones are dropped to limit cardinality.

A metric of volumes has a series for each.
"""
_ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
_BOUNDS = (*map(str, BOUNDS_S), "+Inf")


class Page:
    """The samples of one scrape; a later sample replaces one with the same metric and labels."""

    def __init__(self) -> None:
        self._samples: dict[Metric, dict[tuple[str, ...], float | Histogram]] = {}
        self._included: dict[Metric, list[str]] = {}

    def put(self, metric: Metric, value: float | Histogram, *labels: str) -> None:
        """Add a metric sample, with the label values in the order that the metric declares."""
        assert len(labels) == len(metric.labels), f"{metric.name} has the labels {metric.labels}"
        assert isinstance(value, Histogram) == (metric.type == Type.HISTOGRAM), metric.name
        samples = self._samples.setdefault(metric, {})
        if len(samples) < (VOLUMES_MAX if metric.labels == ("volume",) else VALUES_MAX):
            samples[labels] = value

    def text(self) -> str:
        """Return the samples in the Prometheus text format, grouped by metric."""
        lines: list[str] = []
        for metric in self._samples | self._included:
            samples = self._lines(metric, {}) + self._included.get(metric, [])
            meaning = metric.meaning.replace("\\", r"\\")
            lines += [f"# HELP {metric.name} {meaning}", f"# TYPE {metric.name} {metric.type}"]
            lines += samples
        return "\n".join(lines) + "\n"

    def export(self, **labels: str) -> bytes:
        """Encode the samples, with further labels, for the page of another process."""
        return msgspec.msgpack.encode({m.name: self._lines(m, labels) for m in self._samples})

    def include(self, exported: bytes, known: Iterable[Metric]) -> None:
        """Add the samples of `known` metrics that another process has exported."""
        by_name = msgspec.msgpack.decode(exported, type=dict[str, list[str]])
        for metric in known:
            if lines := by_name.get(metric.name):
                self._included.setdefault(metric, []).extend(lines)

    def _lines(self, metric: Metric, extra: dict[str, str]) -> list[str]:
        lines: list[str] = []
        for labels, value in self._samples.get(metric, {}).items():
            pairs = _pairs((*metric.labels, *extra), (*labels, *extra.values()))
            if isinstance(value, Histogram):
                lines += _histogram(metric.name, pairs, value)
            else:
                lines.append(
                    f"{metric.name}{{{pairs}}} {value}" if pairs else f"{metric.name} {value}"
                )
        return lines


def _pairs(names: Sequence[str], values: Sequence[str]) -> str:
    return ",".join(
        f'{name}="{value.translate(_ESCAPES)}"' for name, value in zip(names, values, strict=True)
    )


def _histogram(name: str, pairs: str, value: Histogram) -> list[str]:
    before, own = (f"{pairs},", f"{{{pairs}}}") if pairs else ("", "")
    counts = list(accumulate(value.counts))
    return [
        *(
            f'{name}_bucket{{{before}le="{bound}"}} {count}'
            for bound, count in zip(_BOUNDS, counts, strict=True)
        ),
        f"{name}_sum{own} {value.sum_s}",
        f"{name}_count{own} {counts[-1]}",
    ]
