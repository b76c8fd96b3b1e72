"""The problems that features report in `cfs status`.

A `Problem` is a sentence that names the objects. Its `Kind` has the urgency and the remedy, from
which the alert rules and their documentation are generated. The package that detects a problem
declares the kind in its module `kinds`, which imports no service, because the console reads it too.
"""

from __future__ import annotations

import enum
from typing import Self

import msgspec

from cfs.core.api.cluster import Role


class Severity(enum.StrEnum):
    """How urgently a problem needs an operator."""

    CRITICAL = "critical"
    """The severity for immediate action: something is unavailable, or a failure would lose data."""
    WARNING = "warning"
    """The severity of a cluster problem that an operator should handle the same day."""
    INFO = "info"
    """The severity of a cluster problem that resolves automatically or may be intentional.

    It needs no paging.
    """


CRITICAL, WARNING, INFO = Severity.CRITICAL, Severity.WARNING, Severity.INFO


class Kind(msgspec.Struct, frozen=True, kw_only=True):
    """The name, severity, description and remedy of one kind of problem."""

    name: str
    severity: Severity
    fact: str
    action: str
    after_s: int = 60
    """Seconds for which a cluster problem must last before its alert fires."""
    shown_to_clients: bool = False
    """Whether members of the default volume see the message: it names only nodes, disks and groups.

    Otherwise they see `fact`.
    """
    shown_to_viewers: bool = False
    """Whether the console's role `viewer` sees the message: it never contains a file name."""
    allows_upgrade: bool = False
    """Whether the problem degrades the cluster without making a restart unsafe."""

    @property
    def alert(self) -> str:
        """The name of this kind's alert, such as `CfsNodeDown`."""
        return "Cfs" + "".join(word.capitalize() for word in self.name.split("_"))


class Cause(msgspec.Struct, frozen=True):
    """Marks a problem as the failure of a node or disk, which explains the role's `Effect`s."""

    role: Role | None
    """None if the cluster no longer needs what has failed."""
    node_id: int = 0
    disk: str = ""
    outlook: str = ""
    """A clause on what the cluster will do about it, for the lines of all the node's disks."""
    is_full: bool = False
    """Whether the node or disk only lacks space. All such problems of a node share a line."""
    drive: bytes = b""
    """Names the drive that the disk shares with others, if any. Its failed disks share a line."""


class Effect(msgspec.Struct, frozen=True):
    """Marks a problem as a consequence of any `Cause` among the nodes of a role."""

    role: Role
    text: str = ""
    """The consequence as a short clause; empty if the other problems imply it."""


class Problem(str):
    """A problem's message, tagged with its kind. Use `str(problem)` to serialise it."""

    __slots__ = ("kind", "link")

    kind: Kind
    link: Cause | Effect | None
    """Its part in the lines that `cfs status` prints; see `cfs.fs.root.cluster.health.causes`."""

    def __new__(cls, kind: Kind, sentence: str, link: Cause | Effect | None = None) -> Self:
        """Create a problem message of the given kind."""
        problem = super().__new__(cls, sentence)
        problem.kind, problem.link = kind, link
        return problem
