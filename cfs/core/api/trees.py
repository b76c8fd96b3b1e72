"""Requests to the cluster leader to clone or restore a directory tree on a user's behalf.

Each reply is a map of plain values (`root.AdminReply`) that holds the job or its number.
"""

from __future__ import annotations

import msgspec

from cfs.core.api.meta import Caller


class CloneTree(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A request to clone a directory tree, sharing its file data instead of copying it.

    The tree `source` is cloned to `name` in `parent`.

    An empty name targets `parent` itself. `restore` means that the target has the same inodes as
    the source, which is how changes are detected. `remove` deletes entries that exist only in the
    target.
    """

    source: int
    parent: int
    name: bytes
    path: str
    """The destination path of the directory tree clone, for display only."""
    restore: bool
    remove: bool
    caller: Caller | None
    rate: int | None = None
    """The rate limit in bytes of metadata per second; None selects the default."""
    started_by: str = ""
    """The user of the admin API who asked; accepted only with an administrator's certificate."""
    class_only: bool = False
    """Only give `parent` the storage class of `source`, without a job; for root's undelete.

    The reply has the id 0, and in `lacks` the name of that class if it no longer exists.
    """


class GetJob(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask for the progress of a background job that the caller started."""

    number: int
    caller: Caller | None


class ControlJob(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Pause, resume, cancel or throttle a background job that the caller started."""

    number: int
    action: str
    caller: Caller | None
    rate: int | None = None
    """The new limit for the `rate` action, in bytes per second; 0 means unlimited."""
