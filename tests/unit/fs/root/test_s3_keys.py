"""Tests the import of existing S3 access keys."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from cfs.core.errors import Malformed, Refused
from tests.unit.fs.root.test_join import first_node

KEY = {"access": "photo-app", "secret": "minio secret", "user": "ann", "uid": 1001, "gid": 1001}
BOB = {"user": "bob", "uid": 1002, "gid": 1002}


def test_an_imported_key_is_stored_once_and_names_no_other_user(tmp_path: Path) -> None:
    async def main() -> None:
        async with first_node(tmp_path) as (_, admin, _):
            for _ in range(2):
                await admin.admin("s3_key_import", **KEY)
            for error, changes in (
                (Refused, {"secret": "another secret"}),
                (Refused, {"access": "ann", **BOB}),
                (Refused, {"access": "1001", **BOB}),
                (Refused, {"access": "new", **BOB, "user": "photo-app"}),
                (Malformed, {"access": "a/b"}),
                (Malformed, {"access": "***"}),
                (Malformed, {"access": "new", "secret": "short"}),
                (Malformed, {"access": "new", "secret": "two lines\nof text"}),
            ):
                with pytest.raises(error):
                    await admin.admin("s3_key_import", **KEY | changes)
            await admin.admin("s3_key_import", **KEY | {"access": "ann"})
            listed = (await admin.admin("s3_key_list"))["keys"]
            assert [key["access"] for key in listed] == ["photo-app", "ann"]
            log = str(await admin.admin("audit_list"))
            assert "photo-app" in log
            assert KEY["secret"] not in log

    trio.run(main)
