"""NFS through two gateways with a floating IP address, beside a mount, on a private network."""

import contextlib
import ctypes
import errno
import fcntl
import itertools
import json
import os
import random
import shutil
import signal
import socket
import stat
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cfs.core.meta.spreading import SPREAD_XATTR
from tests.guests.gateways import SERVICE, Rig
from tests.guests.network import SUBNET
from tests.guests.servers import CFS
from tests.system import nfs_wire as rpc
from tests.system.cluster import LENIENT, RELEASE_MOUNTS, full, paused, run, until
from tests.system.libnfs import DENIED, GRANTED, Client, Locker
from tests.system.nfs_wire import MOUNT, NFS, NFSACL, NLM, NO_ATTRIBUTES, Wire, pack, word
from tests.unit.seeds import rare

ANN, BOB, NOBODY = 4001, 4002, 65_534
STALE, BLOCKED = 70, 3
_numbers = itertools.count()


@pytest.fixture(scope="module")
def rig(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        rig = Rig(stack, tmp_path_factory.mktemp("nfs"), ("nfs",))
        yield rig
        for gateway in rig.gateways:
            assert "Traceback" not in gateway.log.read_text()


@pytest.fixture(autouse=True)
def on_the_private_network(rig):
    own = Path("/proc/thread-self/ns/net")
    with own.open() as outside, rig.hub.call(own.open) as inside:
        assert ctypes.CDLL(None).setns(inside.fileno(), 0) == 0
        yield
        assert ctypes.CDLL(None).setns(outside.fileno(), 0) == 0


@pytest.fixture
def here(rig):
    """A new directory in the export, as the mount shows it."""
    path = rig.data / f"test{next(_numbers)}"
    path.mkdir()
    path.chmod(0o777)
    return path


def mounted(here, uid=ANN):
    return Client(SERVICE, f"/data/{here.name}", uid)


@pytest.fixture
def ann(here):
    with mounted(here) as client:
        yield client


@pytest.fixture
def wire(rig):
    rig.serving()
    with Wire(SERVICE) as connection:
        yield connection


@pytest.fixture
def top(wire, here):
    return wire.mount(f"/data/{here.name}")


def errno_of(function, *arguments):
    with pytest.raises(OSError) as raised:
        function(*arguments)
    return raised.value.errno


def is_locked(path, start=0, length=0):
    with path.open("r+b") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, length, start)
        except BlockingIOError:
            return True
    return False


def test_files_and_names_are_those_of_the_mount(ann, here):
    data = random.Random(1).randbytes(3 * 2**20 + 1)
    assert ann.get_readmax() == ann.get_writemax() == 2**20
    ann.mkdir("/d")
    ann.put("/d/f", data)
    assert (here / "d/f").read_bytes() == ann.get("/d/f") == data
    (here / "d/f").write_bytes(b"from the mount")
    assert ann.get("/d/f") == b"from the mount"
    ann.link("/d/f", "/hard")
    ann.rename("/d/f", "/\udcff")
    ann.symlink("hard", "/soft")
    ann.mknod("/pipe", stat.S_IFIFO | 0o600, 0)
    ann.truncate("/hard", ctypes.c_uint64(4))
    ann.chmod("/hard", 0o640)
    ann.utimes("/hard", struct.pack("4q", 1, 0, 2, 0))
    seen, real = ann.stat("/hard"), (here / "hard").stat()
    assert (seen.ino, seen.mode, seen.nlink, seen.uid) == (real.st_ino, 0o100640, 2, ANN)
    assert seen.mtime == real.st_mtime == 2
    assert ann.get("/soft") == b"from"
    assert (here / "pipe").is_fifo()
    ann.rmdir("/d")
    ann.unlink("/hard")
    assert ann.names("/") == [".", "..", "pipe", "soft", "\udcff"]
    totals = ctypes.create_string_buffer(256)
    ann.statvfs("/", totals)
    assert 0 < struct.unpack_from("4Q", totals)[3] <= struct.unpack_from("4Q", totals)[2]


def test_users_have_their_own_permissions_and_root_is_squashed(ann, here, wire, top):
    ann.put("/private", b"secret", mode=0o600)
    ann.put("/frozen", b"its owner can write", mode=0o400)
    ann.put("/program", b"x")
    ann.chmod("/program", 0o6777)
    ann.mkdir2("/names", 0o744)
    ann.put("/names/f", b"x")
    here.chmod(0o1777)
    private, names = ann.handle("/private"), wire.lookup(top, b"names")
    for uid in BOB, 0:
        assert wire.status(rpc.READ, private, 0, 0, 9, uid=uid) == errno.EACCES
        assert wire.status(rpc.WRITE, private, 0, 0, 1, 0, b"x", uid=uid) == errno.EACCES
        assert wire.status(rpc.SETATTR, private, 0, 0, 0, 1, 0, 0, 0, 0, 0, uid=uid) == errno.EACCES
        assert wire.status(rpc.LOOKUP, names, b"f", uid=uid) == errno.EACCES
        listing = wire.call(NFS, rpc.READDIRPLUS, names, 0, 0, 0, 0, 4096, 4096, uid=uid)
        assert pack(b"f") in listing
        assert ann.handle("/names/f") not in listing
    with mounted(here, BOB) as bob, mounted(here, 0) as root:
        assert errno_of(bob.unlink, "/private") == errno.EPERM
        assert errno_of(bob.chmod, "/private", 0o666) == errno.EPERM
        assert errno_of(root.mknod, "/disk", stat.S_IFBLK | 0o666, 1) == errno.EPERM
        bob.put("/program", b"y", flags=0)
        root.put("/by-root", b"x")
    assert stat.S_IMODE((here / "program").stat().st_mode) == 0o777
    assert (here / "by-root").stat().st_uid == NOBODY


def test_a_large_directory_is_listed_exactly(ann, here, wire, top):
    names = [f"{number:08}" for number in range(full(20_000, 500))]
    for name in names:
        (here / name).touch()
    assert ann.names("/") == [".", "..", *names]
    listed, cookie, end = [], (0, 0), False
    while not end:
        page = wire.call(NFS, rpc.READDIR, top, *cookie, 0, 0, 4096)
        assert len(page) <= 4096
        at = 25
        while word(page, at):
            length = word(page, at + 3)
            listed.append(page[4 * at + 16 :][:length].decode())
            at += 6 + (length + 3) // 4
            cookie = word(page, at - 2), word(page, at - 1)
        end = word(page, at + 1)
    assert sorted(listed) == [".", "..", *names]
    assert wire.status(rpc.READDIR, top, 0, 0, 0, 0, 8) == 10_005


def test_a_client_stays_inside_its_export(rig, here, wire, top):
    root = wire.mount("/data")
    assert wire.lookup(top, b"..", b"..", b"..") == root
    for path in b"/", b"/data/..", b"/database":
        assert word(wire.call(MOUNT, 1, path)) == errno.EACCES
    (here / "out").symlink_to("/")
    assert word(wire.call(MOUNT, 1, f"/data/{here.name}/out".encode())) == errno.ENOTDIR
    assert wire.status(rpc.GETATTR, root[:9] + pack(0, 1) + root[17:]) == STALE
    assert wire.status(rpc.LOOKUP, root, b"/annex") == errno.EACCES
    with Wire(SERVICE, privileged=False) as unprivileged:
        assert unprivileged.status(rpc.GETATTR, root) == errno.EACCES
    rig.admin("snapshot", "create", "whole")
    assert wire.lookup(root, b".snapshots", b"whole", b"..", b"..", b"..") == root
    frozen = wire.lookup(top, b".snapshots", b"whole")
    assert wire.status(rpc.REMOVE, frozen, b"out") == errno.EROFS
    here.rename(rig.cluster.mount / here.name)
    assert wire.status(rpc.LOOKUP, top, b"..") == STALE


@pytest.mark.acceptance
def test_export_options_apply_to_mounted_clients(rig, ann, here, wire, top):
    ann.put("/f", b"x")
    export, own = ("nfs", "export", "add", here, "--to"), rig.hub.address
    rig.admin(*export, SUBNET, "--squash", "all")
    inner = wire.mount(f"/data/{here.name}")
    assert wire.status(rpc.MKDIR, inner, b"all", *NO_ATTRIBUTES) == 0
    assert (here / "all").stat().st_uid == NOBODY
    assert wire.status(rpc.RENAME, top, b"f", inner, b"g") == errno.EXDEV
    rig.admin(*export, own, "--read-only", "--squash", "none", "--insecure-ports")
    (here / "f").chmod(0)
    with Wire(SERVICE, privileged=False) as other:
        assert other.status(rpc.READ, other.lookup(inner, b"f"), 0, 0, 1, uid=0) == 0
        for procedure in rpc.SETATTR, *range(rpc.WRITE, rpc.LINK + 1):
            assert other.status(procedure, inner, b"f", uid=0) == errno.EROFS
    rig.admin(*export, "198.51.100.0/24")
    rig.admin("nfs", "export", "remove", here, "--to", own, "--to", SUBNET)
    assert wire.status(rpc.GETATTR, inner) == errno.EACCES
    assert here.name.encode() not in wire.call(MOUNT, 5)
    rig.admin("nfs", "export", "remove", here)
    assert wire.status(rpc.GETATTR, inner) == STALE


def test_consistency_data_links_each_change_to_the_one_before(ann, here, wire, top):
    def state(handle):
        attributes = wire.call(NFS, rpc.GETATTR, handle)[4:]
        return pack(1) + attributes[20:28] + attributes[68:]

    ann.put("/f", b"x")
    file = ann.handle("/f")
    for procedure, handle, *arguments in (
        (rpc.WRITE, file, 0, 5, 1, 0, b"y"),
        (rpc.WRITE, file, 0, 6, 1, 2, b"z"),
        (rpc.SETATTR, file, 1, 0o600, 0, 0, 0, 0, 0, 0),
        (rpc.RENAME, top, b"f", top, b"g"),
        (rpc.REMOVE, top, b"g"),
    ):
        (here / "other").touch()
        before = state(handle)
        results = wire.call(NFS, procedure, handle, *arguments)
        assert results[:32] == pack(0) + before, procedure
        assert wire.status(rpc.COMMIT, file, 0, 0, 0) in {0, STALE}
        assert results[104:120] == state(handle)[12:] != before[12:], procedure
    assert wire.status(rpc.GETATTR, file) == STALE
    assert wire.status(rpc.SETATTR, top, *NO_ATTRIBUTES, 1, 5, 5) == 10_002


def test_a_retransmission_to_any_gateway_takes_effect_once(rig, here, top):
    os.setxattr(here, SPREAD_XATTR, b"1")  # so that some changes span shards
    first, second = (Wire(gateway.host.address) for gateway in rig.gateways)

    def thrice(*call):
        xid = next(rpc.xids)
        assert [w.status(*call, xid=xid) for w in (first, first, second)] == [0, 0, 0], call
        assert second.status(*call) in {errno.EEXIST, errno.ENOENT}

    with first, second:
        for name in b"a", b"b", b"c", b"d":
            thrice(rpc.MKDIR, top, name, *NO_ATTRIBUTES)
            below = first.lookup(top, name)
            thrice(rpc.CREATE, below, b"f", 1, *NO_ATTRIBUTES)
            thrice(rpc.LINK, first.lookup(below, b"f"), top, b"link")
            thrice(rpc.REMOVE, top, b"link")
            thrice(rpc.RENAME, below, b"f", top, b"f")
            thrice(rpc.RMDIR, top, name)
        xid = next(rpc.xids)
        assert first.status(rpc.REMOVE, top, b"f", xid=xid) == 0
        assert [w.status(rpc.CREATE, top, b"f", 2, 1, 1) for w in (first, second)] == [0, 0]
        assert second.status(rpc.CREATE, top, b"f", 2, 1, 2) == errno.EEXIST
        assert second.status(rpc.REMOVE, top, b"f", xid=xid) == 0
    assert [path.name for path in here.iterdir()] == ["f"]


@pytest.mark.acceptance
def test_a_retransmitted_creation_never_returns_another_inode_of_that_name(rig, here, top):
    os.setxattr(here, SPREAD_XATTR, b"1")
    first, second = (Wire(gateway.host.address) for gateway in rig.gateways)
    names = (b"%d" % number for number in itertools.count())

    def repeat(procedure, *arguments, meanwhile):
        """Return the status of the repetition, and whether it has the first reply's handle."""
        message = rpc.message(NFS, procedure, pack(top, name := next(names), *arguments))
        reply = first.exchange(message)
        meanwhile(here / name.decode())
        again = second.exchange(message)
        return word(again, 1), again[4:48] == reply[4:48]

    def move(path):
        path.rename(f"{path}.moved")

    def replace(path):
        move(path)
        path.write_text("another user's")

    with first, second:
        for meanwhile in move, replace:
            for how in 0, 1:
                assert repeat(rpc.CREATE, how, *NO_ATTRIBUTES, meanwhile=meanwhile) == (0, True)
            for _ in range(4):  # in both shards
                assert repeat(rpc.MKDIR, *NO_ATTRIBUTES, meanwhile=meanwhile) == (0, True)
        exclusive = rpc.CREATE, 2, 1, 1
        assert repeat(*exclusive, meanwhile=Path.stat) == (0, True)
        assert repeat(*exclusive, meanwhile=replace) == (errno.EEXIST, False)
        assert repeat(*exclusive, meanwhile=move) == (0, False)  # Linux reuses verifiers


def test_locks_exclude_the_mount_and_end_when_their_client_reboots(rig, ann, here):
    path, one = here / "f", Locker(SERVICE, "one")
    with path.open("wb") as file:
        fcntl.lockf(file, fcntl.LOCK_EX, 10, 0)
        handle = ann.handle("/f")
        assert (one.lock(handle, 9, 10), one.lock(handle, 10, 10)) == (DENIED, GRANTED)
    assert (is_locked(path, 0, 10), is_locked(path, 19, 1)) == (False, True)
    for gateway in rig.gateways:
        two = Locker(gateway.host.address, "two")
        assert two.lock(handle, exclusive=False) == DENIED
    assert two.lock(handle, 50, 1) == GRANTED
    one.announce_boot()  # a late notification of the current boot
    assert is_locked(path, 10, 10)
    one.boot += 2
    one.announce_boot()
    assert (is_locked(path, 10, 10), is_locked(path, 50, 1)) == (False, True)
    assert json.loads(rig.admin("nfs", "unlock", rig.hub.address, "--json"))["locks"] == 1
    assert not is_locked(path)


def test_one_owner_number_at_two_addresses_is_two_owners(rig, ann, here):
    ann.put("/f", b"x")
    handle = ann.handle("/f")
    first, second = (Locker(gateway.host.address, "one") for gateway in rig.gateways)
    assert (first.lock(handle), second.lock(handle)) == (GRANTED, DENIED)
    second.unlock(handle)
    assert is_locked(here / "f")
    first.unlock(handle)
    assert not is_locked(here / "f")


@pytest.mark.acceptance
def test_another_gateway_undoes_a_cancelled_grant_but_not_a_held_lock(rig, ann, here):
    ann.put("/f", b"x")
    path, lock = here / "f", (b"pc", ann.handle("/f"), b"owner", 5, 0, 0, 0, 1)
    with Wire(SERVICE, udp=True) as wire:
        assert word(wire.call(NLM, 2, b"", 1, 1, *lock, 0, 1), 1) == GRANTED
        wire.call(NLM, 3, b"", 1, 1, *lock)
        assert is_locked(path)
        wire.call(NLM, 4, b"", *lock)
        with path.open("r+b") as file, rpc.callbacks(rig.hub.address) as receive:
            fcntl.lockf(file, fcntl.LOCK_EX)
            assert word(wire.call(NLM, 2, b"", 1, 1, *lock, 0, 1), 1) == BLOCKED
            fcntl.lockf(file, fcntl.LOCK_UN)
            receive()
    granter = rig.serving()
    granter.stop()
    rig.serving()
    granter.start()
    assert is_locked(path)
    with Wire(SERVICE) as wire:
        wire.call(NLM, 3, b"", 1, 1, *lock)
    assert not is_locked(path)


def test_acls_are_read_and_set_by_their_owner_only(ann, here, wire):
    ann.mkdir("/team")
    team = ann.handle("/team")
    rows = (1, ANN, 7), (2, BOB, 7), (4, ANN, 0), (0x10, 0, 7), (0x20, 0, 0)
    access = 5, 5, *itertools.chain(*rows)
    default = 5, 5, *itertools.chain(*((tag | 0x1000, *rest) for tag, *rest in rows))
    assert word(wire.call(NFSACL, 2, team, 5, *access, *default, uid=BOB)) == errno.EPERM
    assert word(wire.call(NFSACL, 2, team, 1, 1, 1, *rows[1], 0, 0)) == errno.EINVAL
    assert word(wire.call(NFSACL, 2, team, 5, *access, *default)) == 0
    assert wire.call(NFSACL, 1, team, 15).endswith(pack(15, *access, *default))
    assert wire.status(rpc.MKDIR, team, b"d", *NO_ATTRIBUTES, uid=BOB) == 0
    assert "system.posix_acl_default" in os.listxattr(here / "team/d")


def test_a_directory_below_a_private_one_can_be_mounted(here, wire):
    (here / "ann/work").mkdir(parents=True)
    (here / "ann").chmod(0o700)
    assert wire.status(rpc.GETATTR, wire.mount(f"/data/{here.name}/ann/work")) == 0
    assert wire.status(rpc.LOOKUP, wire.mount(f"/data/{here.name}/ann"), b"work") == errno.EACCES


@pytest.mark.acceptance
def test_an_export_follows_its_path_and_is_a_problem_without_a_directory(rig, wire):
    def is_reported():
        return "NFS export of /release is not served" in rig.admin("status", check=False)

    (release := rig.cluster.mount / "release").mkdir()
    rig.admin("nfs", "export", "add", release, "--to", SUBNET, "--to", "localhost")
    assert "127.0.0.1" in rig.admin("nfs", "export", "list")
    old = wire.mount("/release")
    release.rename(release.with_name("release.old"))
    assert word(wire.call(MOUNT, 1, b"/release")) == errno.ENOENT
    until(is_reported, seconds=30, what="the problem is reported")
    (release / "new").mkdir(parents=True)
    wire.lookup(wire.mount("/release"), b"new")
    assert wire.status(rpc.GETATTR, old) == STALE
    until(lambda: not is_reported(), seconds=30, what="the problem ends")
    rig.admin("nfs", "export", "remove", release)


def test_asynchronous_and_blocking_locks_over_udp(rig, ann, here):
    ann.put("/f", b"x")
    path, handle = here / "f", ann.handle("/f")
    lock = b"mac", handle, b"owner", 5, 0, 0, 0, 1
    with Wire(SERVICE, udp=True) as udp, rpc.callbacks(rig.hub.address) as receive:

        def ask(procedure, *values):
            udp.call(NLM, procedure + 5, b"id", *values)
            sender, response, results = receive()
            assert (sender, response, results[:8]) == (SERVICE, procedure + 10, pack(b"id"))
            return word(results, 2)

        for answer in GRANTED, DENIED, None:
            with path.open("r+b") as file:
                fcntl.lockf(file, fcntl.LOCK_EX)
                assert ask(1, 1, *lock) == DENIED
                assert ask(2, 1, 1, *lock, 0, 1) == BLOCKED
            _, procedure, granted = receive()
            assert (procedure, granted[12:]) == (10, pack(1, *lock))
            if answer is None:
                assert ask(3, 1, 1, *lock) == GRANTED
            else:
                udp.call(NLM, 15, granted[4:12], answer)
            assert is_locked(path) == (answer == GRANTED)
            assert ask(4, *lock) == GRANTED
        old = (NLM[0], 3)
        assert udp.call(old, 22, b"", 0, 1, b"pc", handle, b"", 1, 4, 2, 0, 0) == pack(b"", GRANTED)
        assert (is_locked(path, 5, 1), is_locked(path, 6, 1)) == (True, False)
        assert word(udp.call(old, 20, b"", b"pc", handle, b"", 2, 3, 0), 1) == GRANTED
        assert word(udp.call(old, 20, b"", b"pc2", handle, b"", 0, 2, 0), 1) == DENIED
        udp.call(old, 23, b"pc", 0)
        assert word(udp.call(old, 20, b"", b"pc2", handle, b"", 0, 2, 0), 1) == GRANTED
    assert not is_locked(path)


def test_bad_input_costs_only_its_connection(ann, wire, top):
    assert wire.exchange(rpc.message((NFS[0], 4), 0, b"")) == pack(2, 3, 3)
    for port, data in itertools.product(
        (111, 2049), (b"\xff" * 8, pack(1 << 31 | 4, 0), bytes(8192))
    ):
        with Wire(SERVICE, port) as broken, contextlib.suppress(ConnectionResetError):
            broken.socket.sendall(data)
            assert broken.socket.recv(1) == b""
        with Wire(SERVICE, port, udp=True) as udp:
            udp.socket.send(data[:20])
            assert udp.call((100_000, 2), 3, *NFS, socket.IPPROTO_TCP, 0) == pack(2049)
    ann.put("/f", b"x")
    chance, file = random.Random(2), ann.handle("/f")
    numbers, names = (0, 0, 0, 0, 1, 1, 2, 7, 2**31, 2**32 - 1), (b"", b"..", b"n", b"n" * 256)
    calls = [(NFS, n) for n in range(23)] + [(NLM, n) for n in (1, 3, 4, 15, 21)]
    calls += itertools.product((MOUNT, NFSACL, (100_000, 4), (100_024, 1)), range(1, 7))
    for program, procedure in calls * full(300, 15):
        name, handle = chance.choice(names), chance.choice((top, file))
        start = chance.choice(
            ([handle], [handle, name], [handle, name, top, name], [b"", b"h", handle])
        )
        arguments = pack(*start, *chance.choices(numbers, k=chance.randrange(20)))
        assert word(wire.exchange(rpc.message(program, procedure, arguments))) in {0, 3, 4}
    assert wire.call(NFS, rpc.PATHCONF, top)[-20:] == pack(255, 1, 1, 0, 1)


def listed_clients(rig):
    """Return the clients of each gateway with a floating address, as of its last heartbeat."""
    gateways = json.loads(rig.admin("gateway", "list", "--json"))
    return [g["services"][0]["clients"] for g in gateways if g["addresses"] and g["services"]]


def work(here, uid, done, rounds):
    """Change names and data until `done`, and count the rounds in a shared file under a lock."""
    locker = Locker(SERVICE, f"host{uid}")
    with mounted(here, uid) as client:
        counter = client.handle("/counter")
        while not done.is_set():
            name = f"/{uid}-{rounds[uid]}"
            client.mkdir(f"{name}.d")
            # libnfs ignores the write verifier, so its writes must be stable.
            client.put(f"{name}.d/f", name.encode() * 9999, os.O_CREAT | os.O_EXCL | os.O_SYNC)
            client.rename(f"{name}.d/f", name)
            client.rmdir(f"{name}.d")
            until(lambda: locker.lock(counter) == GRANTED, seconds=120, what="the lock")
            client.put("/counter", b"%d" % (int(client.get("/counter")) + 1), os.O_SYNC)
            locker.unlock(counter)
            rounds[uid] += 1
            done.wait(0.1)


@pytest.mark.parametrize(
    "failure",
    ["cut_power", *rare("kill", "stop")],
)
def test_failover_under_load_loses_no_request_and_no_lock(rig, ann, here, wire, failure):
    ann.put("/held", b"x")
    ann.put("/counter", b"0")
    ann.chmod("/counter", 0o666)
    held, holder = ann.handle("/held"), Locker(SERVICE, "holder")
    assert holder.lock(held) == GRANTED
    verifier = wire.call(NFS, rpc.WRITE, held, 0, 0, 1, 0, b"y")[-8:]
    assert wire.call(NFS, rpc.COMMIT, held, 0, 0, 0)[-8:] == verifier
    failed, done, rounds = rig.serving(), threading.Event(), {ANN: 0, BOB: 0}
    (other,) = (gateway for gateway in rig.gateways if gateway is not failed)
    with ThreadPoolExecutor(2) as pool, contextlib.ExitStack() as stack:
        stack.callback(done.set)
        workers = [pool.submit(work, here, uid, done, rounds) for uid in rounds]

        def progress():
            goal = max(rounds.values()) + 3

            def reached():
                return min(rounds.values()) > goal or any(w.done() and w.result() for w in workers)

            until(reached, seconds=90, what=lambda: rounds)

        progress()
        until(lambda: listed_clients(rig) == [[rig.hub.address]], seconds=60, what="the client")
        began = time.monotonic()
        getattr(failed, failure)()
        stack.callback(failed.start)
        while not other.serves():
            assert is_locked(here / "held")
            assert time.monotonic() - began < 10 * LENIENT
            time.sleep(0.2)
        print(f"{failure}: the address moved after {time.monotonic() - began:.1f} s")
        assert SERVICE not in failed.host.ip("address show")
        progress()
        print(f"both clients had made 3 more rounds after {time.monotonic() - began:.1f} s")
        done.set()
        problems = rig.cluster.status()["problems"]
        assert any("sends no heartbeat" in line for line in problems) == (failure != "stop")
    for worker in workers:
        worker.result()
    with contextlib.suppress(ConnectionResetError):  # even an idle connection learns of the move
        assert wire.socket.recv(1) == b""
    with Wire(SERVICE) as again:
        results = again.call(NFS, rpc.COMMIT, held, 0, 0, 0)
    assert (word(results), results[-8:] == verifier) == (0, False)
    assert int((here / "counter").read_text()) == sum(rounds.values())
    for name in (f"{uid}-{number}" for uid, count in rounds.items() for number in range(count)):
        assert (here / name).read_text() == f"/{name}" * 9999
    assert is_locked(here / "held")
    holder.unlock(held)
    assert not is_locked(here / "held")


@pytest.mark.acceptance
def test_unstable_writes_survive_a_kill_right_after_their_commit(rig, here):
    contents = {f"f{bits}": random.Random(bits).randbytes(1 << bits) for bits in (18, 12, 6)}
    gateway = rig.serving()
    with mounted(here) as client:
        for name, content in contents.items():
            client.put(f"/{name}", content)  # libnfs commits when it closes a file
        gateway.kill()
    try:
        assert {name: (here / name).read_bytes() for name in contents} == contents
    finally:
        gateway.start()


@pytest.mark.acceptance
def test_a_restarted_gateway_removes_the_address_of_its_killed_process_and_no_other(rig):
    gateway = next(gateway for gateway in rig.gateways if gateway is not rig.serving())
    gateway.kill()
    # These have the form of a service address, but DHCP or an administrator added the last two.
    lifetimes = {"192.0.2.1/32": 5, "192.0.2.2/32": 600, "192.0.2.3/32": "forever"}
    for address, seconds in lifetimes.items():
        gateway.host.ip(f"address add {address} dev eth0 valid_lft {seconds} preferred_lft 0")
    gateway.start()
    shown = gateway.host.ip("address show")
    assert [address in shown for address in lifetimes] == [False, True, True]


@pytest.mark.acceptance
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_suspended_gateway_loses_its_address_and_changes_its_verifier(
    rig, ann, here, is_restarted
):
    if is_restarted:
        (killed := rig.serving()).kill()
        killed.start()
    ann.put("/f", b"x")
    gateway, file = rig.serving(), ann.handle("/f")
    with Wire(gateway.host.address) as direct, Wire(SERVICE) as stale:
        assert stale.status(rpc.GETATTR, file) == 0
        verifier = direct.call(NFS, rpc.WRITE, file, 0, 0, 1, 0, b"y")[-8:]
        gateway.process.send_signal(signal.SIGSTOP)
        try:
            late = rpc.message(NFS, rpc.WRITE, pack(file, 0, 0, 1, 2, b"!"))
            stale.socket.sendall(pack(1 << 31 | len(late)) + late)
            lost = (here / "f").read_bytes() == b"x"
            (here / "f").write_bytes(b"z")
            until(lambda: rig.serving() is not gateway, seconds=60, what="the address moves")
        finally:
            gateway.process.send_signal(signal.SIGCONT)
        results = direct.call(NFS, rpc.COMMIT, file, 0, 0, 0)
    assert word(results) == 0
    assert not lost or results[-8:] != verifier
    assert (here / "f").read_bytes() == b"z"
    assert not gateway.serves()


@pytest.mark.acceptance
@pytest.mark.parametrize("change", ["chmod", "unlock", "stalled unlock"])
def test_a_cut_off_gateway_withdraws_the_call_that_its_successor_answers(rig, ann, here, change):
    (here / "f").write_bytes(b"x")  # with the file's lease, the gateway would send nothing
    os.chown(here / "f", ANN, ANN)
    gateway, file, holder = rig.serving(), ann.handle("/f"), Locker(SERVICE, "holder")
    assert holder.lock(file) == GRANTED
    late = {
        "chmod": rpc.message(NFS, rpc.SETATTR, pack(file, 1, 0o666, 0, 0, 0, 0, 0, 0)),
        "unlock": rpc.message(NLM, 4, pack(b"c", b"holder", file, b"owner", 7, 0, 0, 0, 0)),
    }[change.removeprefix("stalled ")]
    neighbour = f"{rig.hub.address} dev eth0"
    with Wire(SERVICE) as stale, contextlib.ExitStack() as stall:
        assert stale.status(rpc.GETATTR, file) == 0
        # Its packets are lost, while its kernel keeps them for retransmission.
        gateway.host.ip(f"neigh replace {neighbour} lladdr 02:00:00:00:99:99 nud permanent")
        try:
            stale.socket.sendall(pack(1 << 31 | len(late)) + late)
            if change == "stalled unlock":  # the process cannot reset its connection then
                time.sleep(0.3)
                stall.enter_context(paused(gateway.process.pid))
            until(lambda: rig.serving() is not gateway, seconds=60, what="the address moves")
            with Wire(SERVICE) as again:
                assert word(again.exchange(late)) == 0
                assert again.status(rpc.SETATTR, file, 1, 0o604, 0, 0, 0, 0, 0, 0) == 0
            assert is_locked(here / "f") == (change == "chmod")
            assert holder.lock(file) == GRANTED
        finally:
            gateway.host.ip(f"neigh delete {neighbour}")
        if change == "stalled unlock":
            time.sleep(8)  # its kernel retransmits after 6.2 s and 12.6 s
    with Wire(gateway.host.address) as direct:  # these queue behind whatever it still sends
        assert direct.status(rpc.SETATTR, file, 0, 0, 0, 0, 1, 0, 0) == 0
        other = pack(b"c", b"other", file, b"owner", 7, 0, 0, 0, 0)
        assert word(direct.exchange(rpc.message(NLM, 4, other))) == 0
    assert (here / "f").stat().st_mode & 0o777 == 0o604
    assert is_locked(here / "f")
    holder.unlock(file)


@pytest.mark.acceptance
@pytest.mark.skipif(not shutil.which("rpcbind"), reason="needs packaging/packages.sh guests")
def test_a_gateway_uses_the_rpcbind_and_the_groups_of_its_machine(rig, here, tmp_path):
    def programs(address):
        return sorted(run("rpcinfo", "-p", address, check=False).stdout.splitlines())

    (tmp_path / "passwd").write_text(f"ann:x:{ANN}:{ANN}::/:/bin/sh\n")
    (tmp_path / "group").write_text("".join(f"g{n}:x:{n}:ann\n" for n in range(5000, 5040)))
    (here / "f").touch(0o040)
    os.chown(here / "f", 0, 5039)
    spare = next(gateway for gateway in rig.gateways if not gateway.serves())
    spare.stop()
    script = (
        f"{RELEASE_MOUNTS}; mount -t tmpfs none /run || exit; mkdir /run/rpcbind; rpcbind -f & "
        'timeout 30 sh -c "until rpcinfo -p; do sleep 0.2; done"; exec env "$@"'
    )
    process = spare.host.start(
        "unshare",
        "--mount",
        "--propagation",
        "private",
        "sh",
        "-c",
        script,
        "sh",
        "LD_PRELOAD=libnss_wrapper.so",
        f"NSS_WRAPPER_PASSWD={tmp_path}/passwd",
        f"NSS_WRAPPER_GROUP={tmp_path}/group",
        *CFS,
        "serve",
        "gateway",
        "--nfs",
        "--dir",
        spare.log.parent,
        log=spare.log,
    )
    address, expected = spare.host.address, programs(SERVICE)
    try:
        assert any("nlockmgr" in line for line in expected)
        until(lambda: programs(address) == expected, seconds=60, what=spare.log.read_text)
        for server in address, SERVICE:
            assert f"/data {SUBNET}" in run("showmount", "-e", server).stdout
        with Wire(address) as wire:
            read = rpc.READ, wire.lookup(wire.mount(f"/data/{here.name}"), b"f"), 0, 0, 1
            assert wire.status(*read, groups=range(5000, 5016)) == 0
            assert wire.status(*read, groups=range(5000, 5016), uid=BOB) == errno.EACCES
        process.terminate()
        assert process.wait(60) == 0
        assert {line.split()[-1] for line in programs(address)} == {"service", "portmapper"}
    finally:
        os.killpg(process.pid, signal.SIGKILL)
