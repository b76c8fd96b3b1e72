"""The declaration of a metric, which stands beside the function that exports its value.

A name ends in its base unit, and a counter's name ends in `_total`. Labels have low cardinality and
never contain text chosen by clients: only names that administrators chose, and fixed keywords.
"""

from __future__ import annotations

import enum

import msgspec


class Type(enum.StrEnum):
    """The Prometheus metric types."""

    COUNTER = "counter"
    """A value that only increases, starting from 0 when the process starts."""
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


class ExportedBy(enum.StrEnum):
    """The kinds of process that export a metric."""

    EVERY = "every process"
    META = "metadata nodes"
    STORAGE = "storage nodes"
    CLIENT = "mounts and gateways"
    CACHE = "mounts and gateways with a disk cache"
    MOUNT = "mounts"
    S3 = "S3 gateways"
    NFS = "NFS gateways"
    LEADER = "the root leader"


class Metric(msgspec.Struct, frozen=True, kw_only=True):
    """The definition of one metric."""

    name: str
    type: Type
    unit: str = ""
    labels: tuple[str, ...] = ()
    exported_by: ExportedBy
    meaning: str


COUNTER, GAUGE, HISTOGRAM = Type.COUNTER, Type.GAUGE, Type.HISTOGRAM
