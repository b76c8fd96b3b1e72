"""`cfs admin release`: end the hold that a metadata restore or a quorum recovery has left."""

from __future__ import annotations

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.output.report import Json, report
from cfs.core.api import admin


def release(*, directory: Directory = ADMIN, as_json: Json = False) -> None:
    """Resume replication and deletions after a metadata restore.

    After cfs admin restore or cfs node recover-meta, the cluster deletes nothing automatically,
    because the second site, the backups and the storage nodes may have newer data. Save what you
    need from them first.

    Warning: the secondary is then rolled back to the restored state, and newer data is freed. Never
    run this in a copy of a cluster that still uses the same tier or backup destination.
    """
    released = call_admin(directory, admin.RestoreRelease()).released
    message = "replication and deletions resume" if released else "nothing was on hold"
    report("released", message, as_json=as_json, released=released)
