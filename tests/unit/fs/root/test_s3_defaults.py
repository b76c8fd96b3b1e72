"""Tests whether new S3 buckets default to private, in new, older and partly upgraded clusters."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from cfs.core.api.s3 import Access, Bucket
from cfs.core.errors import Malformed
from cfs.core.kv import MemoryStore
from cfs.core.root import commands, records
from cfs.fs.root.access.s3 import ACCESS, read_access, write_access
from cfs.fs.root.runtime.vault import Vault
from tests.unit.fs.root.fakes import SeededEntropy
from tests.unit.fs.root.test_join import first_node


def test_buckets_of_a_new_cluster_are_private_by_default(tmp_path: Path) -> None:
    async def main() -> None:
        async with first_node(tmp_path) as (_, admin, _):
            await admin.admin("s3_bucket_set", name="talks", public=True)
            assert await admin.admin("s3_defaults_show") == {"private": True}
            await admin.admin("s3_defaults_set", private=False)
            assert await admin.admin("s3_defaults_show") == {"private": False}
            assert len((await admin.admin("s3_bucket_list"))["buckets"]) == 1
            typed = ["HTTPS://App.example:443/", "https://app.example", "http://*.b.example:8080"]
            await admin.admin("s3_origins_set", origins=typed)
            for wrong in (["app.example"], ["https://a.example/page"], [""], ["*"] * 101):
                with pytest.raises(Malformed):
                    await admin.admin("s3_origins_set", origins=wrong)
            shown = (await admin.admin("s3_origins_show"))["origins"]
            assert list(shown) == ["https://app.example", "http://*.b.example:8080"]

    trio.run(main)


@pytest.mark.old_level
def test_the_setting_outlasts_an_older_leader_that_rewrites_the_table() -> None:
    state, vault = MemoryStore(), Vault(bytes(32), SeededEntropy())

    async def propose(command: commands.PutSecret) -> None:
        records.put_secret(state, command.name, command.blob)

    replica: Any = SimpleNamespace(
        state=state, propose=propose, require=lambda: SimpleNamespace(level=1)
    )

    async def write(access: Access) -> None:
        async with vault.changing:
            await write_access(vault, replica, access)

    assert read_access(vault, state) == Access(private=False)
    trio.run(write, Access(buckets=(Bucket(name="a"),), private=True))
    records.put_secret(state, ACCESS.name, vault.wrap_named(ACCESS.name, b"\x93\x01\x90\x90"))
    assert read_access(vault, state) == Access(private=True)
