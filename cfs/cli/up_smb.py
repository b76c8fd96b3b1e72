"""The share and the user that `cfs up --smb` creates.

The password is kept in STATE/admin/smb-password (0600), so that every `cfs up` can print it.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from pathlib import Path

from cfs.cli.calls import call_admin
from cfs.core.api import admin
from cfs.core.errors import CfsError
from cfs.fs.disk.whole import write_whole
from cfs.fs.gateway.smb.passwords import nt_hash

SHARE = "cfs"
USER = "root"
PASSWORD_FILE = "admin/smb-password"  # noqa: S105 - a name


def prepare(state: Path) -> None:
    """Create the default SMB share and SMB user of `cfs up`, unless they exist already.

    The share covers the whole file system.
    """
    directory = state / "admin"
    if not _has_share(directory):
        call_admin(directory, admin.SmbShareAdd(name=SHARE, path="/"))
    if all(user.uid for user in call_admin(directory, admin.SmbUserList()).users):
        password = secrets.token_hex(10)
        write_whole(state / PASSWORD_FILE, password.encode(), mode=0o600)
        call_admin(directory, admin.SmbUserAdd(name=USER, uid=0, gid=0, secret=nt_hash(password)))


def mount_hint(state: Path, host: str, port: int) -> str:
    """Return the line with the command that mounts the share, unless it or its user is gone."""
    directory, file = state / "admin", state / PASSWORD_FILE
    with suppress(CfsError):  # the status reports a cluster that does not answer
        if USER not in {user.name for user in call_admin(directory, admin.SmbUserList()).users}:
            return f"smb:   {host}:{port}, but there is no user {USER}; see cfs smb user list"
        if not _has_share(directory):
            return f"smb:   {host}:{port}, but there is no share {SHARE}; see cfs smb share list"
    password = file.read_text().strip() if file.exists() else ""
    login = f"username={USER}" + (f",password={password}" if password else "")
    return f"smb:   sudo mount -t cifs -o port={port},{login} //{host}/{SHARE} /mnt"


def _has_share(directory: Path) -> bool:
    return SHARE in {s.name.lower() for s in call_admin(directory, admin.SmbShareList()).shares}
