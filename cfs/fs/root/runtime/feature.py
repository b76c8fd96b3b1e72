"""The declaration of a control-plane feature: everything that the runtime does on its behalf.

A subpackage builds its components from the `Runtime`, and describes them as plain values:

    Feature(
        tables=(EXPORTS,),
        commands=nfs.table,
        jobs=(scrub.kind,),
        workers=(Duty(balancer.worker, balancer.run),),
        notes=lambda: backup_problems(catalog, replica.now_ms()),
    )

The rules of a command are on its request (`cfs.core.api.admin`). A setting is declared in
`cfs.core.root.settings`, because the state machine validates and stores it.
"""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.jobs.jobs import JobKind
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.tables import StoredTable
from cfs.net.handlers import Handler
from cfs.net.workers import Worker

Run = Callable[[], Awaitable[object]]


class Scope(enum.Enum):
    """Where a worker runs. It is cancelled when that ends, and started again when it returns."""

    NODE = enum.auto()
    """In every metadata process, whether it leads or not."""
    LEADER = enum.auto()
    """On the root leader of either site, for one term."""
    EITHER_SITE = enum.auto()
    """Like `LEADER`, but also restarted when the site's role changes."""
    PRIMARY = enum.auto()
    """On the root leader of a site that accepts writes."""
    SECONDARY = enum.auto()
    """On the root leader of a secondary site."""


class Duty(NamedTuple):
    """A worker's status, and the function that does its work until it is cancelled."""

    worker: Worker
    run: Run
    scope: Scope = Scope.LEADER


@dataclass(frozen=True, kw_only=True)
class Feature:
    """The contributions of one feature to a metadata node."""

    tables: Sequence[StoredTable[Any]] = ()
    commands: Table = field(default_factory=dict)
    handlers: Mapping[str, Handler] = field(default_factory=dict)
    """The handlers of its own RPC methods."""
    jobs: Sequence[JobKind] = ()
    on_elected: Sequence[Run] = ()
    """Steps that a new root leader completes, in order of declaration, before any worker starts."""
    after_change: Sequence[Run] = ()
    """Steps that run before the reply to any administrative command that may change something."""
    workers: Sequence[Duty] = ()
    troubles: Callable[[], Iterable[Problem]] = tuple
    """Returns the problems that make the cluster `degraded`."""
    notes: Callable[[], Iterable[Problem]] = tuple
    """Returns the problems that do not lower the health."""
