"""Administrative commands for background jobs and workers."""

from __future__ import annotations

from typing import Any

import msgspec

from cfs.core.api.admin.request import Request, Rules


class Job(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A background job with its parameters and progress."""

    id: int
    kind: str
    spec: dict[str, Any] | None = None
    """The background job's type-specific parameters; omitted if the caller may not see them."""
    state: str
    done: int
    total: int
    """The background job's total amount of work, or 0 if it is not known yet."""
    unit: str
    """The unit in which the background job's completed and total work are counted."""
    speed: float
    """The background job's speed in units per second."""
    eta_s: int | None
    rate: int
    """The rate limit in bytes per second; 0 means unlimited."""
    findings: int
    message: str
    """A human-readable description of the background job's current activity."""
    last_error: str
    started_by: str
    started_ms: int
    updated_ms: int
    result: dict[str, Any]


class JobId(msgspec.Struct, frozen=True, kw_only=True):
    """The number of a background job."""

    id: int


class JobStart(Request[JobId], frozen=True, kw_only=True):
    """Start a background job.

    Raises Refused if an identical job is active, or an error specific to its kind.
    """

    RULES = Rules("job_start", role="operator")

    kind: str
    spec: dict[str, Any] = {}
    rate: int | None = None
    """The rate limit in bytes per second; 0 is unlimited, None the default for the kind."""


class Jobs(msgspec.Struct, frozen=True, kw_only=True):
    """All background jobs on record, oldest first."""

    jobs: tuple[Job, ...]


class JobList(Request[Jobs], frozen=True, kw_only=True):
    """List the background jobs."""

    RULES = Rules("job_list", role="viewer", audited=False)


class JobReply(msgspec.Struct, frozen=True, kw_only=True):
    """The current state of a background job."""

    job: Job


class JobGet(Request[JobReply], frozen=True, kw_only=True):
    """Return the state of one background job. Raises NotFound."""

    RULES = Rules("job_get", audited=False)

    id: int


class JobControl(Request[JobReply], frozen=True, kw_only=True):
    """Pause, resume or cancel a background job, or set its rate.

    Raises NotFound, and Refused for a job that has ended.
    """

    RULES = Rules("job_control", role="operator")

    id: int
    action: str
    """`pause`, `resume`, `cancel`, `rate`, or `abort`, whose reply is the job that cleans up."""
    rate: int | None = None
    """The new limit for the `rate` action, in bytes per second; 0 means unlimited."""


class WorkerRow(msgspec.Struct, frozen=True, kw_only=True):
    """A background worker of a node or gateway; see `cfs.core.api.workers.WorkerStatus`."""

    name: str
    node: str
    state: str
    progress: str
    last_error: str
    failing_s: int


class WorkerRows(msgspec.Struct, frozen=True, kw_only=True):
    """The background workers of all running nodes and gateways, the root leader's first."""

    workers: tuple[WorkerRow, ...]


class WorkerList(Request[WorkerRows], frozen=True, kw_only=True):
    """List the background workers."""

    RULES = Rules("worker_list", role="operator", audited=False)
