"""The stored bytes of every replicated table of the root group."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from cfs.core.api import backup, reports, tier
from cfs.core.api import smb as smb_api
from cfs.core.api.gateways import Export, Exports
from cfs.core.api.s3 import Access, Bucket, Key
from cfs.core.kv import MemoryStore
from cfs.core.root import commands, records
from cfs.fs.bucket.port import Account
from cfs.fs.root.access import api_tokens, gateways, nfs, s3, smb
from cfs.fs.root.backups import catalog
from cfs.fs.root.reports import stored
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.storage.tier import settings as tier_settings
from tests.unit.fs.root.fakes import SeededEntropy

RECORDED = dict(
    line.split() for line in Path(__file__).with_name("tables.txt").read_text().splitlines()
)
TOKEN = api_tokens.StoredToken(
    token_id="1", name="n", role="viewer", digest=b"d", created_ms=2, expires_ms=3
)
KEY = Key(access="A", secret="s", user="u", uid=1, gid=2, groups=(3,), grants={"b": "read"})
EXPORT = Export(
    path="/a", ino=5, network="192.0.2.0/24", read_only=True, squash="all", insecure_ports=False
)
SCHEDULE = catalog.Schedule(
    every_s=60, keep={"last": 2}, full_every_s=3, rate=4, account=Account(key_id="k", secret="s")
)
DESTINATION = catalog.Destination(
    target=backup.Target("/b", ""), added_ms=1, masters={"m": (1, 2)}, schedule=SCHEDULE
)
VALUES = {
    "api-tokens": [TOKEN],
    "s3": Access(keys=(KEY,), buckets=(Bucket(name="b", path="/p", public=True),)),
    "nfs": Exports(handle_key=b"k", exports=(EXPORT,)),
    "smb": smb_api.Table(
        shares=(smb_api.Share(name="s", path="/p"),),
        users=(smb_api.User(name="u", uid=1, gid=2, nt_hash=b"h"),),
    ),
    "gateways": gateways.Registry(addresses=("192.0.2.10",), names=("g",)),
    "gateways/domains": gateways.Registry(domains=("example.com",)),
    "tier": tier.TierConfig(
        revision=1, state=tier.TierState.ACTIVE, tier_id=b"t", pins=(tier.Pin(ino=5, path="/a"),)
    ),
    "backups": catalog.Contents(destinations=[DESTINATION], manifest_keys={"m": b"k"}),
    "reports": stored.Settings(prices=reports.Prices(disk_tb_month=1.5), webhook_url="u"),
    "capacity": stored.History(samples=(reports.Sample(at_ms=1, used=2, free=3),)),
    "alerts": stored.Notified(started_ms={"k": 1}, counts={"k": 2}, at_ms=3),
}


async def stored_bytes(name, value):
    state, vault = MemoryStore(), Vault(bytes(32), SeededEntropy())

    async def propose(command: commands.PutSecret) -> None:
        records.put_secret(state, command.name, command.blob)

    async def read():
        return state

    replica = SimpleNamespace(
        state=state,
        propose=propose,
        read=read,
        settle=read,
        now_ms=lambda: 0,
        require=lambda: SimpleNamespace(level=5),
    )
    if name == "api-tokens":
        await api_tokens.ApiTokenCommands(replica, vault, None)._store([], *value)
    elif name == "gateways":
        await gateways.Gateways(replica, vault)._change(lambda _: value)
    elif name == "tier":
        await tier_settings.Settings(replica, vault).change(lambda _: value)
    elif name == "backups":
        async with catalog.Catalog(replica, vault).changing() as contents:
            contents.destinations, contents.manifest_keys = value.destinations, value.manifest_keys
    elif write := {"s3": s3.write_access, "nfs": nfs.write_exports, "smb": smb.write_table}.get(
        name
    ):
        await write(vault, replica, value)
    else:
        await stored.Stored(type(value), replica, vault).update(lambda _: value)
    return vault.unwrap_named(state, name)


@pytest.mark.parametrize("case", VALUES)
def test_the_stored_bytes_are_unchanged(case):
    assert trio.run(stored_bytes, case.partition("/")[0], VALUES[case]).hex() == RECORDED[case]
