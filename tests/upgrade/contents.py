"""Fills a cluster with every kind of data, and describes it for comparison after an upgrade."""

from __future__ import annotations

import contextlib
import json
import os
import random
import re
import socket
import stat
from pathlib import Path

import lmdb

from cfs.core.ids import ROOT_GROUP
from cfs.fs.meta.state.group_record import META_PREFIX, decode_group, pack_slot
from tests.system.cluster import full, run
from tests.system.test_snapshots import describe_tree

CHECKSUM_BYTES = 4
"""Length of the checksum before each value in LMDB."""
TREES = ("tree", "beside", "names", "limited", "twin")
"""The top-level directories of the upgrade test's data."""
GROWING = ("jobs", "settings", "snapshots")
"""The `cfs` listings that may have more entries after an upgrade without failing its test."""
USER, GROUP = 4321, 8765
"""A uid and gid that own only the initial test files, so their quota usage stays constant."""
ODD_NAMES = (
    b"-rf",
    b" ",
    b"new\nline",
    b"\xff\xfe",
    "é ü 漢 🐟".encode(),
    b"a\\b*?$(c)",
    b"n" * 255,
)
NAMELESS = b"in no directory" * 9000
SHARD_PREFIXES = "HKNWabdehikmnoqrswxy"
"""Database key prefixes expected in metadata shards while a program holds locks and open files.

See `cfs.core.meta.keys`. The others exist only during an operation or until space is reclaimed.
"""
ROOT_PREFIXES = "EHSceghjknpqstxy"
"""Database key prefixes that the upgrade test expects in the root Raft group's state.

See `cfs.core.root.records`.
"""


def nameless(path):
    """Create a test file, unlink it and return it still open.

    The trash must not be enabled yet.
    """
    file = path.open("w+b", buffering=0)
    file.write(NAMELESS)
    path.unlink()
    return file


def fill(cluster, one, other):
    """Create every kind of stored object, using two mounts and the cluster's commands."""
    admin = ("--dir", cluster.state / "admin")
    cluster.cfs("trash", "keep", "7d", *admin)
    cluster.cfs("admin", "set", "warn_share", "0.83", *admin)
    _make_files(one / "tree")
    _make_inodes(one / "tree", one / "beside")
    _make_names(other / "names")
    limited = one / "limited"
    limited.mkdir()
    (limited / "file").write_bytes(b"counted" * 5000)
    cluster.cfs("quota", "set", limited, "--bytes", "10M", "--inodes", "1000", *admin)
    cluster.cfs("quota", "set", "--user", USER, "--soft-bytes", "1M", "--grace", "3d", *admin)
    cluster.cfs("quota", "set", "--group", GROUP, "--inodes", "50", *admin)
    cluster.cfs("clone", one / "tree", one / "twin")
    cluster.cfs("snapshot", "create", "all", *admin)
    _change(one / "tree")
    cluster.cfs("snapshot", "create", "tree", one / "tree", *admin)
    cluster.cfs("snapshot", "schedule", "--keep", "daily=7", limited, *admin)
    _change(one / "tree")
    cluster.cfs("node", "token", "--role", "storage", *admin)
    cluster.cfs("admin", "fsck", *admin)


def _make_files(top):
    """Create files in every storage form: inline, in segments, deduplicated and sparse."""
    rng = random.Random(1)
    top.mkdir()
    (top / "empty").touch()
    (top / "small").write_bytes(b"kept in the shard")
    (top / "medium").write_bytes(rng.randbytes(200_000))
    large = rng.randbytes(full(64 << 20, 5 << 20))
    (top / "large").write_bytes(large)
    (top / "again").write_bytes(large[: 1 << 20])
    (top / "even").write_bytes(bytes(300_000) + b"even " * 100_000)
    with (top / "holes").open("wb") as file:
        for at in (1 << 20, 2 << 20, 3 << 20):
            file.seek(at)
            file.write(rng.randbytes(100_000))
        file.truncate(4 << 20)
    with (top / "patched").open("wb") as file:
        file.write(large[: 1 << 20])
        os.fsync(file.fileno())
        file.seek(70_000)
        file.write(b"patch" * 2000)


def _make_inodes(top, beside):
    """Create links, special files, xattrs and ACLs as test data for an upgrade.

    `beside` is a directory in another shard.
    """
    beside.mkdir()
    deep = top / "deep" / "er"
    deep.mkdir(parents=True)
    (deep / "twin").hardlink_to(top / "medium")
    (beside / "far twin").hardlink_to(top / "small")
    (deep / "link").symlink_to("../../small")
    (deep / "dangling").symlink_to("/nowhere/" + "x" * 4000)
    os.mkfifo(deep / "fifo", 0o640)
    os.mknod(deep / "device", stat.S_IFCHR | 0o600, os.makedev(1, 3))
    with socket.socket(socket.AF_UNIX) as listener, contextlib.chdir(deep):
        listener.bind("socket")
    for name, value in ((b"user.\xff", b"\0" * 9000), ("trusted.t", b"t"), ("user.empty", b"")):
        os.setxattr(top / "small", name, value)
    run("setfacl", "-m", f"u:{USER}:rw,g:{GROUP}:r", top / "medium")
    run("setfacl", "-d", "-m", f"u:{USER}:rwx", deep)
    (deep / "inherits").write_bytes(b"")
    os.chown(deep / "inherits", USER, GROUP)
    os.chown(top / "empty", (1 << 32) - 2, GROUP)
    deep.chmod(0o3770)
    os.utime(deep / "inherits", ns=(-1_234_567_890_123_456_789, 8_234_567_890_123_456_789))


def _make_names(top):
    """Create unusual file names, and enough entries for a multi-page listing."""
    top.mkdir()
    for name in ODD_NAMES:
        (top / os.fsdecode(name)).write_bytes(name)
    for number in range(full(5000, 20)):
        (top / f"n{number}").touch()


def _change(top):
    """Modify files that a snapshot contains, and move a directory to the trash."""
    with (top / "patched").open("r+b") as file:
        file.seek(500_000)
        file.write(b"later" * 4000)
    (top / "small").write_bytes((top / "small").read_bytes() * 2)
    number = sum(1 for _ in top.iterdir())
    gone = top / f"gone{number}"
    gone.mkdir()
    (gone / "file").write_bytes(b"thrown away" * number)
    run("rm", "-r", gone)
    (top / f"more{number}").write_bytes(b"more" * 9000)
    run("sync", top / "patched", top / "small", top / f"more{number}", top)  # the mount may die


def pictures(cluster, mount):
    """Describe all of the upgrade test's data, as the mount and the commands report it."""
    state = {name: picture(mount / name) for name in TREES}
    snapshot = mount / ".snapshots" / "all"
    state |= {f"all/{name}": picture(snapshot / name) for name in TREES if name != "twin"}
    state["tree in its snapshot"] = picture(mount / "tree" / ".snapshots" / "tree")
    state["trash"] = _json_output(cluster, "trash", "list", "--json", mount / "tree")
    admin = ("--dir", cluster.state / "admin")
    state["quotas"] = _json_output(cluster, "quota", "list", "--json", *admin)
    listed = _json_output(cluster, "snapshot", "list", "--json", *admin)
    state["snapshots"] = {s["name"]: s for s in listed["snapshots"]}
    state["schedules"] = listed["schedules"]
    lines = cluster.cfs("admin", "settings", *admin).stdout.splitlines()
    state["settings"] = dict(re.split(r"\s{2,}", line)[:2] for line in lines)
    jobs = _json_output(cluster, "admin", "jobs", "--all", "--json", *admin)
    state["jobs"] = {job["id"]: job for job in jobs}
    return state


def differences(before, after):
    """Return the differences between two cluster descriptions, ignoring new output fields."""
    changed = {}
    for name, old in before.items():
        new = after[name]
        if not _contains(new, old):
            changed[name] = old, new
        elif name not in GROWING and isinstance(old, dict) and (more := new.keys() - old.keys()):
            changed[name] = f"unexpected entries: {sorted(more)}"
    return changed


def _contains(new, old):
    """Return whether `new` contains all of `old`; newer software may add fields."""
    if isinstance(old, dict):
        return all(key in new and _contains(new[key], value) for key, value in old.items())
    if isinstance(old, list):
        return len(new) == len(old) and all(map(_contains, new, old))
    return new == old


def _json_output(cluster, *args):
    # Below level 5, `cfs trash list` reads the whole trash.
    return json.loads(cluster.cfs(*args, timeout=600).stdout)


def picture(top):
    """Describe a tree, including device numbers and holes."""
    with contextlib.chdir(top):  # each path through `.snapshots` would cost a request
        seen = describe_tree(Path())
        for name, entry in seen.items():
            path = Path(name)
            info = path.lstat()
            seen[name] = (*entry, info.st_rdev, _holes(path) if stat.S_ISREG(info.st_mode) else [])
    return seen


def _holes(path):
    """Return the alternating start and end offsets of a file's data ranges."""
    offsets, at = [], 0
    with path.open("rb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            for whence in (os.SEEK_DATA, os.SEEK_HOLE):
                at = os.lseek(file.fileno(), at, whence)
                offsets.append(at)
    return offsets


def missing_kinds(directory):
    """Return the expected record kinds that a running metadata node has not stored."""
    missing = {True: set(ROOT_PREFIXES), False: set(SHARD_PREFIXES)}
    with lmdb.open(str(directory / "state"), readonly=True) as store, store.begin() as view:
        for key, value in list(_with_prefix(view, META_PREFIX)):
            slot = pack_slot(decode_group(value[CHECKSUM_BYTES:]).slot)
            of_root = int.from_bytes(key[len(META_PREFIX) :]) == ROOT_GROUP
            for kind in sorted(missing[of_root]):
                if any(_with_prefix(view, slot + kind.encode())):
                    missing[of_root].remove(kind)
    return missing[True] | missing[False]


def _with_prefix(view, prefix):
    """Yield the records whose keys start with `prefix`."""
    with view.cursor() as records:
        valid = records.set_range(prefix)
        while valid and records.key().startswith(prefix):
            yield records.item()
            valid = records.next()
