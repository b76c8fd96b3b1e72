"""Changes and reads the state of each row of `cfs.core.recoveries.STATES`.

A scene changes all state in *stages*: `a` before the copy, `b` after it, and `c` at a promoted
site. A reading is a dict that leaves out what is absent or has its default. A probe of files
works on the given directories, and its readings have their last names as keys.
"""

from __future__ import annotations

import contextlib
import posixpath
import stat
import struct
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, NamedTuple
from unittest.mock import AsyncMock

import trio
from msgspec.structs import replace

from cfs.core.api.backup import Target
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.notifications import Rule, SetRules
from cfs.core.api.quota import TREE
from cfs.core.errors import FsError, NotFound, Refused
from cfs.core.kv import prefix_end
from cfs.core.meta import acl, outbox
from cfs.core.recoveries import STATES, State
from cfs.core.root import commands, records, snapshots, volumes
from cfs.core.root.replication import read_replication
from cfs.core.root.settings import SETTINGS, SettingsRecord, Unit, read_settings
from cfs.fs.root.access import gateways, rights, s3, smb
from cfs.fs.root.backups import checks, event_texts
from cfs.fs.root.provisioning import grants
from cfs.fs.root.reports import stored
from cfs.fs.root.runtime.tables import Stored
from cfs.fs.root.storage.tier import settings as tier
from cfs.net.http import webhook
from tests.sim.checks import leaders
from tests.sim.pairs import notifications
from tests.sim.pairs.rights import NEVER_MS, enrol
from tests.sim.pairs.sessions import add_rule, polled_access
from tests.sim.pairs.site import Site
from tests.sim.tier_scene import until

Reading = dict[Any, Any]
NAMES = ("mark-a", "until-b", "until-c", "mark-b", "mark-c")


class Stage(NamedTuple):
    """A round of changes at one site."""

    site: Site
    letter: str
    directories: tuple[str, ...]

    @property
    def name(self) -> str:
        return f"mark-{self.letter}"

    @property
    def number(self) -> int:
        return " abc".index(self.letter)

    @property
    def added(self) -> tuple[str, ...]:
        """The entries that this stage adds to a table."""
        return NAMES[:3] if self.letter == "a" else (self.name,)

    @property
    def removed(self) -> tuple[str, ...]:
        return () if self.letter == "a" else (f"until-{self.letter}",)


class Probe(NamedTuple):
    """The means to change and to read the state of one row."""

    change: Callable[[Stage], Awaitable[None]]
    read: Callable[[Site, tuple[str, ...]], Awaitable[Reading]]


# --- files and directories


def of_files(
    change: Callable[[Any, Stage, str], Awaitable[object]],
    read: Callable[[Any, str], Awaitable[Any]],
) -> Probe:
    """Make a probe from functions of a client and one directory."""

    async def change_all(stage: Stage) -> None:
        async def work(files: Any) -> None:
            for directory in stage.directories:
                await change(files, stage, directory)

        await stage.site.client(work)

    async def read_all(site: Site, directories: tuple[str, ...]) -> Reading:
        async def work(files: Any) -> Reading:
            reading = {}
            for directory in directories:
                with contextlib.suppress(FsError):
                    reading[posixpath.basename(directory)] = await read(files, directory)
            return {name: value for name, value in reading.items() if value}

        return await site.client(work)

    return Probe(change_all, read_all)


async def _write(files: Any, stage: Stage, directory: str) -> None:
    parent = (await files.make_directories(directory)).ino
    for name in (b"file", b"link", b"symlink", b"device"):
        with contextlib.suppress(FsError):
            await files.unlink(parent, name)
    await files.write_file(
        f"{directory}/file", stage.name.encode() * 4000 * stage.number, sync=True
    )
    await files.link((await files.walk(f"{directory}/file")).ino, parent, b"link")
    await files.symlink(parent, b"symlink", stage.name.encode())
    await files.create(parent, b"device", stat.S_IFCHR | 0o600, rdev=stage.number)


async def _contents(files: Any, directory: str) -> Any:
    parent = (await files.walk(directory)).ino
    file, link, symlink, device = [
        await files.lookup(parent, name) for name in (b"file", b"link", b"symlink", b"device")
    ]
    data = bytes(await files.read_file(f"{directory}/file"))
    return hash(data), file.allocated, file.nlink, link.ino == file.ino, symlink.target, device.rdev


async def _inodes(files: Any, directory: str) -> list[Any]:
    return [await files.walk(directory), await files.walk(f"{directory}/file")]


async def _permit(files: Any, stage: Stage, directory: str) -> None:
    anyone, user = 0xFFFFFFFF, 2000 + stage.number
    entries = ((1, 7, anyone), (2, 5, user), (4, 5, anyone), (0x10, 5, anyone), (0x20, 0, anyone))
    value = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    for attr in await _inodes(files, directory):
        await files.setattr(attr.ino, uid=stage.number, gid=10 + stage.number)
        await files.setxattr(attr.ino, acl.ACCESS, value)
        await files.setattr(attr.ino, mode=0o750 + stage.number)
    await files.setxattr((await files.walk(directory)).ino, acl.DEFAULT, value)


async def _permissions(files: Any, directory: str) -> Any:
    return [(a.mode, a.uid, a.gid, a.acl, a.default_acl) for a in await _inodes(files, directory)]


async def _tag(files: Any, stage: Stage, directory: str) -> None:
    for attr in await _inodes(files, directory):
        await files.setxattr(attr.ino, b"user.stage", stage.name.encode())


async def _tags(files: Any, directory: str) -> Any:
    return [await files.getxattr(a.ino, b"user.stage") for a in await _inodes(files, directory)]


async def _touch(files: Any, stage: Stage, directory: str) -> None:
    at_ns = (4_000_000_000 + stage.number) * 10**9  # a later access time is not updated by reads
    await files.setattr((await files.walk(f"{directory}/file")).ino, atime_ns=at_ns, mtime_ns=1)


async def _times(files: Any, directory: str) -> Any:
    attr = await files.walk(f"{directory}/file")
    return attr.atime_ns, attr.mtime_ns


async def _identity(files: Any, directory: str) -> Any:
    attr = await files.walk(f"{directory}/file")
    return attr.ino, attr.btime_ns, attr.generation


async def _no_change(_files: Any, _stage: Stage, _directory: str) -> None:
    """Change nothing, because the probe of the contents has replaced the file."""


async def _protect(stage: Stage) -> None:
    async def work(files: Any) -> None:
        for path in (f"{directory}/{stage.name}" for directory in stage.directories):
            await files.write_file(path, b"", sync=True)
            await files.retention.set_flags((await files.walk(path)).ino, immutable=True)

    await stage.site.client(work)


async def _protected(site: Site, directories: tuple[str, ...]) -> Reading:
    async def flagged(files: Any, directory: str) -> list[bytes]:
        entries = await files.list_directory(directory)
        return [e.name for e in entries if (await files.getattr(e.ino)).protection]

    names = await of_files(_no_change, flagged).read(site, directories)
    return {(directory, name): True for directory in names for name in names[directory]}


async def _delete(stage: Stage) -> None:
    async def work(files: Any) -> None:
        await files.write_file(f"/{stage.name}", b"x", sync=True)
        await files.unlink((await files.walk("/")).ino, stage.name.encode())

    await stage.site.client(work)


async def _trash(site: Site, _directories: tuple[str, ...]) -> Reading:
    entries = await site.client(lambda files: files.list_directory("/.snapshots/.trash"))
    files = (entry for entry in entries if entry.attr.size)  # the protected files are empty
    return dict.fromkeys(
        {entry.name.split(b".", 2)[2].decode() for entry in files} & {*NAMES}, True
    )


async def _create_class(stage: Stage) -> None:
    await stage.site.command("class_create", name=stage.name, disks="any", profile=[1, 1])


async def _assign(stage: Stage) -> None:
    await _create_class(stage)
    for directory in stage.directories:
        assert await stage.site.job("class_assign", path=directory, name=stage.name)


async def _class(files: Any, directory: str) -> Any:
    names = [attr.storage_class for attr in await _inodes(files, directory)]
    return any(names) and names


async def _ino(site: Site, path: str) -> int:
    return int((await site.command("resolve", path=path))["ino"])


async def _limit(stage: Stage) -> None:
    site, size = stage.site, stage.number << 30
    for path in stage.directories:
        reply = await site.command(
            "quota_set", kind=TREE, id=await _ino(site, path), name=path, bytes=size
        )
        assert not reply["job"] or await site.follow(reply["job"])


async def _by_directory(site: Site, directories: Iterable[str], by_ino: Reading) -> Reading:
    reading = {}
    for path in directories:
        with contextlib.suppress(NotFound):
            if value := by_ino.get(await _ino(site, path)):
                reading[posixpath.basename(path)] = value
    return reading


async def _quotas(site: Site, directories: tuple[str, ...]) -> Reading:
    rows = (await site.command("quota_list"))["quotas"]
    active = {row["id"]: row["bytes_hard"] for row in rows if row.get("state") == "active"}
    return await _by_directory(site, directories, active)


async def _schedule(stage: Stage) -> None:
    for path in stage.directories:
        scope, keep = await _ino(stage.site, path), {"weekly": stage.number}
        await stage.site.command("snapshot_schedule", scope=scope, path=path, keep=keep)


async def _schedules(site: Site, directories: tuple[str, ...]) -> Reading:
    plans = snapshots.read_schedules(_state(site))
    return await _by_directory(site, directories, {plan.scope: plan.keep for plan in plans})


async def _pin(stage: Stage) -> None:
    """Pin the directories, but `stays` only after the copy, since a pin has no value to change."""
    for path in stage.directories:
        if stage.letter != "a" or not path.endswith("/stays"):
            await stage.site.command("tier_pin", path=path)


async def _pins(site: Site, directories: tuple[str, ...]) -> Reading:
    pins = _stored(site, tier.CONFIG).get().pins
    return await _by_directory(site, directories, {pin.ino: True for pin in pins})


# --- the root group


def _state(site: Site) -> Any:
    return site.cluster.root().state


def _stored(site: Site, table: Any) -> Stored[Any]:
    server = site.cluster.root_server()
    return Stored(table, server.replica, server.vault)


def of_root(change: Callable[[Stage], Awaitable[Any]], read: Callable[[Site], Any]) -> Probe:
    """Make a probe from a function that returns a dict, or a list of names."""

    async def reading(site: Site, _directories: tuple[str, ...]) -> Reading:
        value = read(site)
        return value if isinstance(value, dict) else dict.fromkeys(value, True)

    return Probe(change, reading)


def by_names(
    row: str, change: Callable[[Stage], Awaitable[Any]], names: tuple[str, ...] = NAMES
) -> dict[str, Probe]:
    """Make the probe that finds the stages' names in the stored bytes of a row's declared state."""
    (state,) = (state for state in STATES if state.name == row)

    def read(site: Site) -> list[tuple[str, str]]:
        stored = _bytes_of(site, state)
        return [(part, name) for part in stored for name in names if name.encode() in stored[part]]

    return {row: of_root(change, read)}


def _bytes_of(site: Site, row: State) -> dict[str, bytes]:
    state, vault = _state(site), site.cluster.root_server().vault
    stored = {
        key: b" ".join(bytes(v) for _, v in state.scan(key.encode(), prefix_end(key.encode())))
        for key in row.keys
    }
    secrets = records.read_secrets(state)
    for name in set(row.secrets) & secrets.keys():
        is_wrapped = vault.unwrapping_key(name, secrets[name])
        stored[name] = vault.unwrap_named(state, name) if is_wrapped else secrets[name]
    return stored


async def _s3_keys(stage: Stage) -> None:
    for name in stage.added:
        await stage.site.command(
            "s3_key_import", access=name, secret="s" * 8, user="u", uid=1, gid=1
        )
        await stage.site.command("s3_policy_set", name=name, document="{}")
        await stage.site.command("s3_group_add", name=name)
        await stage.site.command("s3_user_add", name=f"{name}-user", policies=[name], groups=[name])
        await stage.site.command("s3_user_add", name=f"{name}-stayer", policies=["readwrite"])
    for name in stage.removed:
        await stage.site.command("s3_key_remove", access=name)
        await stage.site.command("s3_user_remove", name=f"{name}-user")
        await stage.site.command("s3_group_remove", name=name)
        await stage.site.command("s3_policy_remove", name=name)
        await stage.site.command(
            "s3_policy_attach", policies=["readwrite"], attached=False, user=f"{name}-stayer"
        )


def _s3_rights(site: Site) -> list[str]:
    """Name the entries. A user that outlives its policy counts only while it has that."""
    users = s3.read_access(site.cluster.root_server().vault, _state(site)).users
    idle = {f"S3 user {user.name}" for user in users if not user.policies}
    return [name for name in _rights(site, "S3") if name not in idle]


async def _oidc(stage: Stage) -> None:
    for name in stage.added:
        await add_rule(stage.site, name)
    for name in stage.removed:
        await stage.site.command("oidc_provider_remove", name=name)


async def _seal(site: Site, _directories: tuple[str, ...]) -> Reading:
    """Read the seal as a gateway's poll does, which makes a missing one."""
    key = (await polled_access(site)).seal.key
    return {"seal": key} if key else {}


async def _shares(stage: Stage) -> None:
    command = stage.site.command
    for name in stage.added:
        number = NAMES.index(name)
        await command("smb_user_add", name=name, uid=1000 + number, gid=1, secret=bytes(16))
        await command("smb_share_add", name=name, path="/")
        await command("nfs_export_add", path="/", networks=[f"192.0.2.{number}"])
    for name in stage.removed:
        await command("smb_user_remove", name=name)
        await command("smb_share_remove", name=name)
        await command("nfs_export_remove", path="/", networks=[f"192.0.2.{NAMES.index(name)}"])


def _rights(site: Site, *prefixes: str) -> list[str]:
    vault, state = site.cluster.root_server().vault, _state(site)
    names = [*rights.of_protocols(vault, state), *rights.of_cluster(vault, state, 0)]
    return [name for name in names if name.startswith(prefixes)]


async def _site_access(stage: Stage) -> None:
    site = stage.site
    for name in stage.added:
        await site.command("api_token_create", name=name, role="viewer", valid_s=86_400)
    for token in (await site.command("api_token_list"))["tokens"]:
        if token["name"] in stage.removed:
            await site.command("api_token_revoke", token_id=token["token_id"])
    await site.command("gateway_domains_set", domains=[f"{stage.name}.example"])
    grant = grants.Grant(name="cluster", volumes={stage.name: 0}, serial=1)
    await _stored(site, grants.GRANTS).update(lambda _: [grant])


def _read_site_access(site: Site) -> list[str]:
    return [
        *_rights(site, "API token"),
        *_stored(site, gateways.REGISTRY).get().domains,
        *(volume for grant in _stored(site, grants.GRANTS).get() for volume in grant.volumes),
    ]


async def _targets(stage: Stage) -> None:
    for name in stage.added:
        await notifications.add_target(stage.site, name)
    for name in stage.removed:
        await stage.site.command("target_remove", name=name)


async def _notification_rules(stage: Stage) -> None:
    """Name the stage in the one rule of a directory that no recovery of files touches."""
    site = stage.site
    await notifications.add_target(site, "constant")
    attr = await site.client(lambda files: files.make_directories("/notified"))
    rule = Rule(target="constant", events=notifications.EVENTS, id=stage.name)
    request = SetRules(volume=0, bucket="notified", tree=attr.ino, rules=(rule,))
    await site.cluster.operator.call("root.set_rules", request)


async def _raise_events(stage: Stage) -> None:
    """Write and remove a file in the directory of that rule, whose receiver is down."""
    webhook.Webhook.post = AsyncMock(side_effect=Refused("down", cause="Connection refused"))

    async def work(files: Any) -> None:
        await files.write_file(f"/notified/{stage.name}", b"")
        await until(lambda: stage.name.encode() in _waiting_events(stage.site).values())
        await files.unlink((await files.walk("/notified")).ino, stage.name.encode())

    await stage.site.client(work)


def _waiting_events(site: Site) -> Reading:
    return {
        event.stamp: event.key
        for group in leaders(site.cluster).values()
        for tree, backlog in outbox.backlogs(group.state)
        for event in outbox.events(group.state, tree, backlog.first, 10)
    }


async def _members(stage: Stage) -> None:
    for name in stage.added:
        await enrol(stage.site, name)
    for name in stage.removed:
        await stage.site.command("revoke", name=name, role="client")


async def _mint(stage: Stage) -> None:
    token = commands.MintToken(
        token_id=stage.name.encode(), role="client", expires_ms=NEVER_MS, serial=1, now_ms=1
    )
    await stage.site.cluster.operate(token)


async def _volumes(stage: Stage) -> None:
    for name in stage.added if stage.letter != "c" else ():  # a promoted site creates none
        await stage.site.command("volume_create", name=name)
        await stage.site.command("volume_set", name=name, operations_per_s=100_000 + stage.number)
    for name in ("until-c",) if stage.letter == "c" else ():
        assert await stage.site.job("volume_remove", name=name)


def _read_volumes(site: Site) -> Reading:
    return {v.name: v.limits.operations_per_s or True for v in volumes.read_ready(_state(site))}


def _keys(site: Site) -> list[bytes]:
    return list(site.cluster.root_server().vault.volume_keys(_state(site), 0).values())


async def _put(stage: Stage, name: str, blob: bytes) -> None:
    await stage.site.cluster.operate(commands.PutSecret(name=name, blob=blob))


async def _add_shard(stage: Stage) -> None:
    assert await stage.site.job("shard_count_set", count=1 + stage.number)


async def _add_node(stage: Stage) -> None:
    cluster = stage.site.cluster
    await cluster.admit("storage", f"{cluster.name}{stage.name}")
    while any(record.node.state != NodeState.IN for record in cluster.root().nodes()):  # noqa: ASYNC110
        await trio.sleep(0.5)
    await _create_class(stage)


def _placement(site: Site) -> list[str]:
    root = site.cluster.root()
    nodes = (record.node for record in root.nodes() if record.node.role == Role.STORAGE)
    return [*(node.name for node in nodes), *(f"class {c.name}" for c in root.cluster().classes)]


async def _added_node(_stage: Stage) -> None:
    """Change nothing, because the probe of the storage nodes has used an id."""


async def _set_all(stage: Stage) -> None:
    """Move every setting a little from its default, or to a value that slows nothing down."""
    for name, setting in SETTINGS.items():
        default = getattr(SettingsRecord(), name)
        if setting.choices:
            value = setting.choices[stage.number - 1]
        elif setting.unit == Unit.RATE:
            value = (1 << 30) + stage.number
        else:
            step = stage.number * (1 if isinstance(default, int) else 0.001)
            fits = default + step <= setting.high
            value = default + step if fits else max(default - step, setting.low)
        await stage.site.cluster.operate(commands.Set(name=name, value=value))


async def _site_tables(stage: Stage) -> None:
    name = stage.name
    changes = {
        tier.CONFIG: lambda old: replace(old, target=replace(old.target, region=name)),
        checks.CHECKS: lambda old: [*old, checks.Checked(target=Target(name, ""))],
        stored.SETTINGS: lambda old: replace(old, webhook_url=name),
        stored.CLASS_HISTORY: lambda old: replace(old, samples={name: ()}),
        smb.SERVER: lambda old: replace(old, gateway=name),
    }
    for table, change in changes.items():
        await _stored(stage.site, table).update(change)


async def _record(stage: Stage) -> None:
    server = stage.site.cluster.root_server()
    name = f"entry-{stage.letter}"  # the other names also appear in reviews
    await server.replica.note(event_texts.BACKUP_RESTORED(name))
    assert await stage.site.wait_for(await server.jobs.start("fsck", {}, started_by=name))
    with contextlib.suppress(NotFound):
        await stage.site.command("s3_key_remove", access=name)  # for the audit log


PROBES: dict[str, Probe] = {
    "trash retention": of_root(
        lambda stage: stage.site.command("trash_keep", keep_s=86_400 * stage.number),
        lambda site: {"keep_s": snapshots.trash(_state(site)).keep_s},
    ),
    "storage nodes, placement and class definitions": of_root(_add_node, _placement),
    "counters of ids": of_root(
        _added_node, lambda site: {"node": records.get_counters(_state(site)).next_node}
    ),
    "metadata shards": of_root(
        _add_shard, lambda site: {"count": site.cluster.root().cluster().shard_count}
    ),
    "volumes and their limits": of_root(_volumes, _read_volumes),
    "file contents and links": of_files(_write, _contents),
    "owners, modes and ACLs": of_files(_permit, _permissions),
    "extended attributes": of_files(_tag, _tags),
    "modification and access times": of_files(_touch, _times),
    "inode numbers and birth times": of_files(_no_change, _identity),
    "storage classes of directories": Probe(_assign, of_files(_no_change, _class).read),
    "quotas": Probe(_limit, _quotas),
    "snapshot schedules": Probe(_schedule, _schedules),
    "tier pins": Probe(_pin, _pins),
    "chattr flags and Object Lock": Probe(_protect, _protected),
    "files in the trash": Probe(_delete, _trash),
    "S3 keys, users, policies and buckets": of_root(_s3_keys, _s3_rights),
    "NFS exports, SMB shares and users": of_root(_shares, lambda site: _rights(site, "NFS", "SMB")),
    "OIDC providers and rules": of_root(_oidc, lambda site: _rights(site, "OIDC")),
    "temporary keys and single sign-on sessions": Probe(
        lambda stage: stage.site.command("s3_sessions_revoke"), _seal
    ),
    "S3 defaults": of_root(
        lambda stage: stage.site.command("s3_defaults_set", private=stage.letter == "a"),
        lambda site: {
            "private": s3.read_access(site.cluster.root_server().vault, _state(site)).private
        },
    ),
    "API tokens, gateways and provisioners": of_root(_site_access, _read_site_access),
    "members": of_root(_members, lambda site: _rights(site, "client")),
    **by_names("notification targets", _targets),
    **by_names("notification rules of buckets", _notification_rules),
    "notifications that wait for delivery": of_root(_raise_events, _waiting_events),
    **by_names("join tokens", _mint),
    "encryption keys": of_root(lambda stage: stage.site.command("key_rotate"), _keys),
    **by_names(
        "certificate authority",
        lambda stage: _put(stage, records.SECRET_CA_NEXT, stage.name.encode()),
    ),
    "chunking seed": of_root(
        lambda stage: _put(
            stage, "cuts", stage.site.cluster.root_server().vault.new_cuts(stage.number)
        ),
        lambda site: {"seed": site.cluster.root_server().vault.cuts(_state(site))},
    ),
    "cluster settings": of_root(
        _set_all, lambda site: {n: getattr(read_settings(_state(site)), n) for n in SETTINGS}
    ),
    **by_names("the tier, backup destinations, reports and maintenance", _site_tables),
    "replication controls and the link to the other site": of_root(
        lambda stage: stage.site.cluster.operate(commands.SetReplication(rate=stage.number << 30)),
        lambda site: {"rate": read_replication(_state(site)).rate},
    ),
    **by_names(
        "local snapshots and their schedules",
        lambda stage: stage.site.command("snapshot_create", name=f"{stage.name}.", local=True),
    ),
    **by_names("jobs, findings, events and the audit log", _record, ("entry-a", "entry-b")),
    **by_names("snapshots", lambda stage: stage.site.command("snapshot_create", name=stage.name)),
}
"""The probe of each row, in the order in which a stage makes its changes."""
