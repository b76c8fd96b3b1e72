"""The kinds of problems with storage classes."""

from __future__ import annotations

from cfs.core.times import HOUR_S
from cfs.fs.root.runtime.problems import WARNING, Kind

CLASS_WAITING = Kind(
    name="class_waiting",
    severity=WARNING,
    after_s=HOUR_S,
    fact="data cannot move into its storage class, which lacks nodes or space",
    action="start the nodes of that class, or add disks",
)
CLASS_UNUSABLE = Kind(
    name="class_unusable",
    severity=WARNING,
    after_s=HOUR_S,
    fact="a storage class is missing or half removed, so its data is in the default class",
    action="follow the advice of cfs status",
)
