"""Imports MinIO's keys below feature level 13, which has no S3 users and no limits for keys.

Only the keys that act as the buckets' owner are stored. The others follow with the first pass after
the upgrade. Those that release 1.2.0 has imported stay, but a pass replaces the bucket policies
that gave them their rights: MinIO may have withdrawn these since, and new objects are arriving.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from cfs.cli.commands.snapshot import call_admin
from cfs.core.api import admin
from cfs.core.api.s3_users import UIDS
from cfs.core.errors import Malformed, Refused
from cfs.fs.node.s3_identity import Identity

if TYPE_CHECKING:
    from cfs.fs.gateway.s3.minio.identities import Deployment
    from cfs.fs.gateway.s3.minio.tally import Tally


def import_owner_keys(
    directory: Path, deployment: Deployment, owner: Identity, volume: str, tally: Tally
) -> None:
    """Import the root user's keys without limits. Raises Refused for the first of them."""
    rows = {row.access: row for row in call_admin(directory, admin.S3KeyList()).keys}
    root = deployment.keys[0]
    acts_as: Identity = owner | {"user": root.user}
    plain = [k for k in deployment.keys if k.enabled and not (k.s3_user or k.expires_ms)]
    for key in plain:
        request = admin.S3KeyImport(access=key.access, secret=key.secret, **acts_as, volume=volume)
        try:
            _import_key(directory, request, rows.pop(key.access, None))
        except (Malformed, Refused) as error:
            if key is root:
                raise
            tally.fail(f"access key {key.access}: {error}")
        else:
            tally.counts.keys += 1
    if waiting := len(deployment.keys) - len(plain):
        tally.omit(
            f"the users, with their groups, policies and {waiting} access keys, which cannot use "
            "the buckets of this pass; run cfs admin upgrade finish, and repeat the command"
        )
    working = {key.access for key in deployment.keys if key.enabled}
    for row in rows.values():
        is_owners = (row.user, row.uid) == (root.user, owner["uid"])
        if row.volume == volume and (is_owners or (row.uid in UIDS and row.access not in working)):
            tally.omit(f"the revocation of access key {row.access}; see cfs s3 key remove")


def _import_key(directory: Path, request: admin.S3KeyImport, had: admin.S3KeyRow | None) -> None:
    """Import a key, replacing it if an earlier pass has imported it with another secret."""
    try:
        call_admin(directory, request)
    except Refused:
        same = request.user, request.uid, request.volume
        if had is None or had.grants or (had.user, had.uid, had.volume) != same:
            raise
        call_admin(directory, admin.S3KeyRemove(access=request.access))
        call_admin(directory, request)
