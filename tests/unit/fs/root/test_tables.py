"""The replicated tables of the root group: their stored bytes, and changes that overlap."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from cfs.core import levels
from cfs.core.api import backup, reports, tier
from cfs.core.api import smb as smb_api
from cfs.core.api.gateways import Export, Exports
from cfs.core.api.notifications import Rule, Subscription, Subscriptions
from cfs.core.api.oidc import Oidc, Provider
from cfs.core.api.oidc import Rule as OidcRule
from cfs.core.api.s3 import Bucket, Entries, Key, Seal
from cfs.core.api.s3_users import Group, Policy, User
from cfs.core.api.smb_domain import Domain
from cfs.core.errors import Refused
from cfs.core.kv import MemoryStore
from cfs.core.root import records
from cfs.fs.bucket.port import Account
from cfs.fs.root.access import api_tokens, gateways, nfs, oidc, origins, s3, seals, sign_outs, smb
from cfs.fs.root.backups import catalog, checks, restores
from cfs.fs.root.cluster.maintenance import windows
from cfs.fs.root.notifications import subscriptions, targets
from cfs.fs.root.provisioning import attachments, grants
from cfs.fs.root.reports import stored
from cfs.fs.root.runtime.tables import Stored
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.sites import overruling
from cfs.fs.root.storage.segments import retained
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
RULE = Rule(target="t", events=("e",), prefix="p", suffix="s", id="i", region="r")
VALUES = {
    "api-tokens": [TOKEN],
    "s3": Entries(keys=(KEY,), buckets=(Bucket(name="b", path="/p", public=True),)),
    "s3-origins": origins.Origins(patterns=("*",)),
    "api-tokens/oidc": [replace(TOKEN, rule="r", stamp=b"s", subject="7")],
    "oidc": Oidc(
        providers=(Provider(name="p", issuer="i", client_id="c", client_secret="s", nonce=b"n"),),
        rules=(OidcRule(name="r", provider="p", claims=(("sub", "*"),), uid=5, secret=b"s"),),
    ),
    "sign-outs": sign_outs.SignOuts(
        entries=(sign_outs.SignOut(user="u", session_id=b"s", began_ms=1, expires_ms=2),),
        began_ms=3,
    ),
    "site-overruled": overruling.Incident(
        term=3,
        promoted_ms=4,
        changes={"n": b"d"},
        has_stopped=True,
        closes_policies=True,
        settled_ms=2,
        tables={"t": b"v"},
    ),
    "seal": Seal(key=b"k", term=2),
    "targets": [targets.Target(name="t", url="u", secret="s", volumes={"v": 1}, token="b", ca="c")],
    "notifications": Subscriptions(
        buckets=(Subscription(volume=1, bucket="b", tree=2, rules=(RULE,), cleared={"t": 3}),)
    ),
    "nfs": Exports(handle_key=b"k", exports=(EXPORT,)),
    "smb": smb_api.Table(
        shares=(smb_api.Share(name="s", path="/p"),),
        users=(smb_api.User(name="u", uid=1, gid=2, nt_hash=b"h"),),
    ),
    "smb/time-machine": smb_api.Table(
        shares=(smb_api.Share(name="s", path="/p", smb_only=True, time_machine=True),)
    ),
    "smb/domain": smb_api.Table(
        shares=(smb_api.Share(name="s", path="/p", allow=("u",), allow_read=("@2",)),),
        domain=Domain(
            realm="R", name="N", sid="S", computer="C", first_id=1, last_id=2, secrets=b"x"
        ),
    ),
    "s3/users": Entries(
        keys=(replace(KEY, s3_user=True, policy="{}", enabled=False, expires_ms=4, origin="o"),),
        users=(
            User(name="u", uid=1, gid=2, gids=(3,), owner=4, groups=("g",), policies=("p",)),
            User(name="v", volume=1, enabled=False, created_ms=5, origin="o"),
        ),
        groups=(Group(name="g", volume=1, policies=("p",), origin="o"),),
        policies=(Policy(name="p", volume=1, document="{}", origin="o"),),
    ),
    "s3/volumes": Entries(keys=(replace(KEY, volume=1),), buckets=(Bucket(name="b", volume=1),)),
    "nfs/volumes": Exports(handle_key=b"k", exports=(replace(EXPORT, volume=1),), volumes_key=b"v"),
    "smb/volumes": smb_api.Table(
        shares=(smb_api.Share(name="s", path="/p", volume=1),),
        users=(smb_api.User(name="u", uid=1, gid=2, nt_hash=b"h", volume=1),),
    ),
    "smb/admins": smb_api.Table(shares=(smb_api.Share(name="s", path="/p", admins=("u",)),)),
    "gateways/volumes": gateways.Registry(allowed=(5,)),
    "smb-server": smb_api.Server(gateway="g", host="h", port=445, epoch=2),
    "gateways": gateways.Registry(addresses=("192.0.2.10",), names=("g",)),
    "gateways/domains": gateways.Registry(domains=("example.com",)),
    "tier": tier.TierConfig(
        revision=1, state=tier.TierState.ACTIVE, tier_id=b"t", pins=(tier.Pin(ino=5, path="/a"),)
    ),
    "backups": catalog.Contents(destinations=[DESTINATION], manifest_keys={"m": b"k"}),
    "backup-checks": [checks.Checked(target=DESTINATION.target, damaged={2: "f"}, verified_ms=3)],
    "maintenance": [
        windows.Window(
            machine="c", nodes=(1, 2), gateways=("g",), started_ms=3, until_ms=4, started_by="a"
        )
    ],
    "provisioners": [grants.Grant(name="k", volumes={"v": 1}, serial=2)],
    "attachments": [attachments.Holder(name="k/n/v", volume=1, keys=(b"d",))],
    "restore": restores.Attempt(fence=2, phase=restores.Phase.FAILED),
    "kept-segments": retained.Kept(generation=2, wanted=True, segments={b"s": 1}, everything=2),
    "reports": stored.ReportSettings(prices=reports.Prices(disk_tb_month=1.5), webhook_url="u"),
    "capacity": stored.History(samples=(reports.Sample(at_ms=1, used=2, free=3),)),
    "class-capacity": stored.ClassHistory(
        samples={"ssd": (reports.Sample(at_ms=1, used=2, free=3),)}
    ),
    "alerts": stored.Notified(started_ms={"k": 1}, counts={"k": 2}, at_ms=3),
}
TABLES = {
    table.name: table
    for table in (
        api_tokens.TOKENS,
        s3.ACCESS,
        origins.ORIGINS,
        seals.SEAL,
        sign_outs.SIGN_OUTS,
        overruling.INCIDENT,
        targets.TARGETS,
        subscriptions.SUBSCRIPTIONS,
        oidc.OIDC,
        nfs.EXPORTS,
        smb.SMB,
        smb.SERVER,
        gateways.REGISTRY,
        tier_settings.CONFIG,
        catalog.CATALOG,
        checks.CHECKS,
        restores.ATTEMPT,
        retained.KEPT,
        grants.GRANTS,
        attachments.HOLDERS,
        windows.WINDOWS,
        stored.SETTINGS,
        stored.HISTORY,
        stored.CLASS_HISTORY,
        stored.NOTIFIED,
    )
}


class SlowReplica:
    """A leader whose proposals take a second, and are applied even if the proposer gives up."""

    def __init__(self, level: int = levels.newest()):
        self.state, self.level, self.log = MemoryStore(), level, []

    def require(self):
        return SimpleNamespace(level=self.level)

    async def propose(self, command):
        self.log.append(command)
        await self.settle()

    async def settle(self):
        await trio.sleep(1)
        while self.log:
            command = self.log.pop(0)
            records.put_secret(self.state, command.name, command.blob)


def run(function, *arguments):
    return trio.run(function, *arguments, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize("case", VALUES)
def test_the_stored_bytes_are_unchanged(case):
    table, replica, vault = (
        TABLES[case.partition("/")[0]],
        SlowReplica(levels.newest()),
        Vault(bytes(32), SeededEntropy()),
    )
    assert run(Stored(table, replica, vault).update, lambda _: VALUES[case])
    assert vault.unwrap_named(replica.state, table.name).hex() == RECORDED[case]
    assert table.decode(bytes.fromhex(RECORDED[case])) == VALUES[case]
    assert not run(Stored(table, replica, vault).update, lambda value: value)


@pytest.mark.parametrize("name", TABLES)
def test_a_change_starts_from_a_cancelled_one_that_is_still_in_the_log(name):
    async def story():
        replica = SlowReplica(levels.newest())
        table = Stored(TABLES[name], replica, Vault(bytes(32), SeededEntropy()))
        with trio.move_on_after(1.5):
            await table.update(lambda _: VALUES[name])
        assert replica.log
        async with table.locked() as value:
            assert value == VALUES[name]

    run(story)


@pytest.mark.parametrize(
    ("case", "level"),
    [
        ("attachments", 8),
        ("sign-outs", 13),
        *((case, 10) for case in ("seal", "oidc", "api-tokens/oidc")),
        ("s3/users", 13),
        ("gateways", 4),
        ("gateways/domains", 5),
        *((c, 7) for c in VALUES if c.endswith("/volumes")),
    ],
)
def test_neither_a_table_nor_a_field_is_written_below_its_level(case, level):
    table = Stored(
        TABLES[case.partition("/")[0]], SlowReplica(level - 1), Vault(bytes(32), SeededEntropy())
    )
    with pytest.raises(Refused, match=f"requires feature level {level}"):
        run(table.update, lambda _: VALUES[case])


def test_a_tier_configuration_that_is_too_large_is_refused_whole(monkeypatch):
    replica = SlowReplica()
    replica.now_ms = lambda: 0
    settings = tier_settings.TierSettings(replica, Vault(bytes(32), SeededEntropy()))
    fits = VALUES["tier"]
    monkeypatch.setattr(tier_settings, "BYTES_MAX", len(tier_settings.CONFIG.encode(fits)))
    assert run(settings.change, lambda _: fits) == fits
    with pytest.raises(Refused, match="too large: use fewer pins"):
        run(settings.change, lambda old: replace(old, pins=(tier.Pin(ino=5, path="/ab"),)))
    assert settings.get() == fits
    assert not run(settings.change, lambda old: replace(old, pins=())).pins
