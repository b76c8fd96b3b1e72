"""The S3 access key of a cluster that `cfs up` runs.

STATE/admin/s3-key.json   the address, the access key and its secret (0600)
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path

from cfs.cli.calls import call_admin
from cfs.core.api import admin
from cfs.core.errors import CfsError, NotFound
from cfs.fs.disk.whole import write_whole
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.s3_identity import identity_of

FILE = "admin/s3-key.json"
ACCESS_VARIABLE = "CFS_S3_ACCESS_KEY"
SECRET_VARIABLE = "CFS_S3_SECRET_KEY"  # noqa: S105 - a variable's name


def requested() -> admin.S3Secret | None:
    """Return the key that the environment sets, if any. Raises ConfigurationError."""
    access, secret = (os.environ.get(name, "") for name in (ACCESS_VARIABLE, SECRET_VARIABLE))
    if bool(access) != bool(secret):
        raise ConfigurationError(
            f"only one of {ACCESS_VARIABLE} and {SECRET_VARIABLE} is set; set both, or neither"
        )
    return admin.S3Secret(access=access, secret=secret) if access else None


def connection_hint(state: Path, url: str, wanted: admin.S3Secret | None) -> str:
    """Return a line with the S3 address and the key, which is created at the first call.

    A wanted key replaces the earlier one, and its secret is not shown. Without one, the line is
    empty if the cluster cannot create a key, as on a secondary site.
    """
    if wanted is not None:
        _replace(state, wanted)
        _save(state, url, wanted)
        return f"s3:    {url}  access key {wanted.access}  secret key in ${SECRET_VARIABLE}"
    with suppress(CfsError, OSError):
        key = _saved(state) or call_admin(state / "admin", admin.S3KeyCreate(**identity_of("", "")))
        _save(state, url, key)
        return f"s3:    {url}  access key {key.access}  secret key {key.secret}"
    return ""


def _replace(state: Path, wanted: admin.S3Secret) -> None:
    earlier = _saved(state)
    if earlier not in (None, wanted):
        with suppress(NotFound):
            call_admin(state / "admin", admin.S3KeyRemove(access=earlier.access))
        (state / FILE).unlink()
    request = admin.S3KeyImport(access=wanted.access, secret=wanted.secret, **identity_of("", ""))
    call_admin(state / "admin", request)


def _saved(state: Path) -> admin.S3Secret | None:
    try:
        fields = json.loads((state / FILE).read_text())
    except (FileNotFoundError, ValueError):
        return None
    return admin.S3Secret(access=fields["access"], secret=fields["secret"])


def _save(state: Path, url: str, key: admin.S3Secret) -> None:
    fields = {"address": url, "access": key.access, "secret": key.secret}
    write_whole(state / FILE, json.dumps(fields).encode(), mode=0o600)
