"""The S3 access key of a cluster that `cfs up` runs.

STATE/admin/s3-key.json   the address, the access key, its secret, and whether it was chosen (0600)
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path

from cfs.cli.calls import call_admin
from cfs.core.api import admin
from cfs.core.errors import CfsError, Malformed, NotFound, Refused
from cfs.fs.disk.whole import write_whole
from cfs.fs.display.escaping import quoted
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
    if not access:
        return None
    from cfs.fs.root.access.s3_entries import check_key  # noqa: PLC0415 - rarely needed

    try:
        check_key(access, secret)
    except Malformed as error:
        raise ConfigurationError(f"{ACCESS_VARIABLE} or {SECRET_VARIABLE}: {error}") from error
    return admin.S3Secret(access=access, secret=secret)


def connection_hint(state: Path, url: str, wanted: admin.S3Secret | None) -> str:
    """Return a line with the S3 address and the key, which is created at the first call.

    A wanted key replaces the earlier one, and its secret is never shown. Without one, the line is
    empty if the cluster cannot create a key, as on a secondary site. A removed key stays removed.
    """
    if wanted is not None:
        _replace(state, wanted)
        _save(state, url, wanted, is_chosen=True)
        return _describe(state, url, wanted, f"in ${SECRET_VARIABLE}")
    with suppress(CfsError, OSError):
        key, is_chosen = _saved(state)
        key = key or call_admin(state / "admin", admin.S3KeyCreate(**identity_of("", "")))
        _save(state, url, key, is_chosen=is_chosen)
        return _describe(state, url, key, f"in {quoted(state / FILE)}" if is_chosen else key.secret)
    return ""


def withhold(state: Path, wanted: admin.S3Secret | None) -> None:
    """Keep a chosen key out of a restored cluster that lacks it, since it may have been removed."""
    if wanted is not None and _listed(state, wanted) is None:
        _save(state, "", wanted, is_chosen=True)


def _describe(state: Path, url: str, key: admin.S3Secret, secret: str) -> str:
    with suppress(CfsError):
        if _listed(state, key) is None:
            return (
                f"s3:    {url}  the key {key.access} is not in the cluster; see cfs s3 key import"
            )
    return f"s3:    {url}  access key {key.access}  secret key {secret}"


def _replace(state: Path, wanted: admin.S3Secret) -> None:
    earlier, _ = _saved(state)
    if earlier == wanted:
        return
    is_same_id = earlier is not None and earlier.access == wanted.access
    if is_same_id:
        row = _listed(state, wanted)
        if row is not None and _is_limited(row):
            raise Refused(
                f"the S3 key {row.access} has limits that a new secret would lose: start with the "
                f"earlier {SECRET_VARIABLE}, and first run 'cfs s3 key remove {row.access}'"
            )
        _remove(state, wanted)
        (state / FILE).unlink()
    request = admin.S3KeyImport(access=wanted.access, secret=wanted.secret, **identity_of("", ""))
    call_admin(state / "admin", request)
    if earlier is not None and not is_same_id:
        _remove(state, earlier)


def _is_limited(row: admin.S3KeyRow) -> bool:
    """Return whether a key differs from the one that `cfs up` would add."""
    plain = admin.S3KeyRow(
        access=row.access, secret=row.secret, created_ms=row.created_ms, grants={},
        **identity_of("", ""),
    )  # fmt: skip
    return row != plain


def _listed(state: Path, key: admin.S3Secret) -> admin.S3KeyRow | None:
    rows = call_admin(state / "admin", admin.S3KeyList()).keys
    return next((row for row in rows if row.access == key.access), None)


def _remove(state: Path, key: admin.S3Secret) -> None:
    with suppress(NotFound):
        call_admin(state / "admin", admin.S3KeyRemove(access=key.access))


def _saved(state: Path) -> tuple[admin.S3Secret | None, bool]:
    """Return the saved key, and whether the user has chosen it."""
    try:
        fields = json.loads((state / FILE).read_text())
    except (FileNotFoundError, ValueError):
        return None, False
    return admin.S3Secret(access=fields["access"], secret=fields["secret"]), "chosen" in fields


def _save(state: Path, url: str, key: admin.S3Secret, *, is_chosen: bool) -> None:
    fields = {"address": url, "access": key.access, "secret": key.secret}
    mark = {"chosen": True} if is_chosen else {}
    write_whole(state / FILE, json.dumps(fields | mark).encode(), mode=0o600)
