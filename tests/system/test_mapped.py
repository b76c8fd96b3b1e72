"""Writes through mmap survive a crash once msync or fsync has returned."""

import contextlib
import mmap
import os
import signal
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest

from cfs.cli.mount_options import BINDINGS
from cfs.fs.gateway.fuse.kernel.mount import SYNCFS_S
from cfs.fs.node import processes
from tests.system.cluster import LIGHT, cfs, keeper_pid, run, until
from tests.unit.seeds import rare

OPTIONS = LIGHT
PAGE = 4096
LEASES_LAPSE_S = 4
OUTAGE_S = 65
"""Longer than the timeout of an operation."""
OLD, NEW, LATER = b"o", b"n", b"l"
WRITER = textwrap.dedent("""
    import mmap, os, signal, sys
    base, steps = sys.argv[1], sys.argv[2].split()
    fd = os.open(base + "/file", os.O_RDWR)
    map = mmap.mmap(fd, 3 * 4096)
    for step in steps:
        if step == "map": map[100:5000] = b"n" * 4900
        elif step == "wait": sys.stdin.read()
        elif step == "later": map[200:300] = b"l" * 100
        elif step == "msync": map.flush()
        elif step == "fsync": os.fsync(fd)
        elif step == "rename": os.rename(base + "/file", base + "/new")
        elif step == "truncate": os.ftruncate(fd, 3 * 4096 + 10)
        elif step == "unlink": os.unlink(base + "/file")
        elif step == "syncdir":
            d = os.open(base, os.O_RDONLY); os.fsync(d); os.close(d)
        print(step, flush=True)
    signal.pause()
""")
SCATTERER = textwrap.dedent("""
    import mmap, os, sys
    map = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)
    map.read()
    map[::8192] = b"n" * (len(map) // 8192)
    print(flush=True)
    sys.stdin.read()
""")
"""Changes every second page, so that the write-back takes many requests."""
CASES = (
    "map",
    "map msync",
    "map fsync",
    "map msync later",
    "map fsync rename",
    "map rename fsync",
    "map msync truncate",
    "truncate map msync",
    "map unlink",
    "map msync rename syncdir later",
)


@pytest.mark.parametrize("crash", [*rare("client", "servers"), "all"])
def test_synced_mmap_writes_survive_a_crash(cluster, crash):
    top = cluster.mount / f"mapped-{crash}"
    top.mkdir()
    bases = {case: top / str(number) for number, case in enumerate(CASES)}
    for base in bases.values():
        base.mkdir()
        (base / "file").write_bytes(OLD * 3 * PAGE)
    cfs("sync", top)
    writers = []
    try:
        for case, base in bases.items():
            args = [sys.executable, "-c", WRITER, str(base), case]
            writers.append(subprocess.Popen(args, stdout=subprocess.PIPE, text=True))
        for case, writer in zip(bases, writers, strict=True):
            for step in case.split():
                assert writer.stdout.readline().strip() == step, case
        if crash == "servers":
            _strand(cluster, writers)
            time.sleep(OUTAGE_S)
            cluster.up()
        else:
            _end(cluster, everything=crash == "all")
    finally:
        for writer in writers:
            writer.kill()
            writer.wait()
    cluster.up()
    if crash == "servers":
        cfs("sync", top)
    for case, base in bases.items():
        why = find_violation(case.split(), base, everything=crash == "servers")
        assert why is None, f"{case}, crash of {crash}: {why}"


@pytest.mark.acceptance
def test_a_forced_unmount_ends_a_waiting_write_back_and_reports_it(cluster):
    (cluster.mount / "file").write_bytes(OLD * 3 * PAGE)
    cfs("sync", cluster.mount)
    command = [sys.executable, "-c", WRITER, cluster.mount, "map"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as writer:
        try:
            writer.stdout.readline()
            _strand(cluster, [writer])
            done = cfs("umount", "--force", cluster.mount, check=False)
            writer.wait(30)
        finally:
            writer.kill()
            cluster.up()
    assert done.returncode, done
    assert f"Discarded: 8 KiB of 1 file ({cluster.mount}/file)" in done.stderr
    archive = max(cluster.state.glob("client/lost+found/*.tar"))
    assert OLD * 100 + NEW * 4900 + OLD in archive.read_bytes()


@pytest.mark.parametrize("outage_s", [0, pytest.param(OUTAGE_S, marks=pytest.mark.acceptance)])
def test_sigterm_stores_the_dirty_pages(cluster, tmp_path, outage_s):
    with contextlib.ExitStack() as stack:
        clients = {binding: tmp_path / f"{binding}-{outage_s}" for binding in BINDINGS}
        writers = []
        for binding, client in clients.items():
            point = tmp_path / f"mnt-{client.name}"
            stack.enter_context(cluster.mounted(point, "--binding", binding, directory=client))
            (point / client.name).mkdir()
            (point / client.name / "file").write_bytes(OLD * 3 * PAGE)
            cfs("sync", point)
            command = [sys.executable, "-c", WRITER, point / client.name, "wait map"]
            writer = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            writers.append(stack.enter_context(writer))
            stack.callback(writer.kill)
        for writer in writers:
            writer.stdin.close()
            assert writer.stdout.read(9) == b"wait\nmap\n"
        if outage_s:
            _strand(cluster, [])
        for _ in range(2):  # a shutdown repeats the signal
            for pid in filter(None, map(processes.running, clients.values())):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
            time.sleep(outage_s / 2)
        if outage_s:
            cluster.up()
        until(lambda: not any(map(processes.running, clients.values())), seconds=90, what="exits")
    violations = {
        binding: find_violation(["map"], cluster.mount / client.name, everything=True)
        for binding, client in clients.items()
    }
    assert violations == dict.fromkeys(BINDINGS)


@pytest.mark.parametrize("binding", [BINDINGS[0], *rare(*BINDINGS[1:])])
def test_cfs_sync_makes_all_dirty_pages_durable(cluster, tmp_path, binding):
    client, path = tmp_path / "client", tmp_path / f"synced-{binding}" / f"synced-{binding}"
    size = 4096 * PAGE
    with cluster.mounted(path.parent, "--binding", binding, directory=client):
        path.write_bytes(OLD * size)
        cfs("sync", path)
        with _dirtied(path):
            pids = [keeper_pid(path.parent)] if binding == "kernel" else []
            pids.append(processes.running(client))
            cfs("sync", path.parent)
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
    assert (cluster.mount / path.name).read_bytes().count(NEW) == size // (2 * PAGE)


@contextlib.contextmanager
def _dirtied(path):
    """Keep a process that has dirtied every second page of a file."""
    command = [sys.executable, "-c", SCATTERER, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        assert writer.stdout.readline()
        yield


@pytest.mark.acceptance
def test_a_clone_has_the_dirty_pages(cluster):
    path, size = cluster.mount / "original", 4096 * PAGE
    path.write_bytes(OLD * size)
    with _dirtied(path):
        cfs("clone", path, cluster.mount / "clone")
    assert (cluster.mount / "clone").read_bytes().count(NEW) == size // (2 * PAGE)


@pytest.mark.acceptance
@pytest.mark.parametrize(
    ("binding", "numbers"),
    [("kernel", [signal.SIGKILL]), *((binding, [signal.SIGINT] * 2) for binding in BINDINGS)],
)
def test_signals_end_the_wait_for_pages_and_leave_a_dead_mount(cluster, tmp_path, binding, numbers):
    name = f"{binding}-{numbers[0]}"
    client, path = tmp_path / "client", tmp_path / name / name
    with contextlib.ExitStack() as stack:
        stack.enter_context(cluster.mounted(path.parent, "--binding", binding, directory=client))
        (cluster.mount / path.name).write_bytes(OLD * 2 * PAGE)  # leaves `client` no write lease
        stack.enter_context(_dirtied(path))
        stack.callback(cfs, "umount", "--force", path.parent, check=False)
        stack.callback(cluster.up)
        pid = processes.running(client)
        _strand(cluster, [])
        os.kill(pid, signal.SIGTERM)
        time.sleep(SYNCFS_S + 3)  # until a thread of the daemon waits for the pages
        for number in numbers:
            assert processes.running(client) == pid
            os.kill(pid, number)
            time.sleep(1)
        probe = ("timeout", "-sKILL", 5, "stat", "--file-system", path.parent)
        until(lambda: "not connected" in run(*probe, check=False).stderr, seconds=20, what="an end")


def _strand(cluster, writers):
    """Kill the servers and then the writers, whose pages are written back without a lease."""
    for name in cluster.nodes("meta") + cluster.nodes("storage"):
        cluster.kill(name, signal.SIGKILL)
    time.sleep(LEASES_LAPSE_S)
    for writer in writers:
        writer.kill()


def _end(cluster, *, everything):
    if everything:
        cluster.kill_all()
    else:
        pid = cluster.pid("client")
        cluster.kill_machine("client", cluster.mount)
        until(lambda: not Path(f"/proc/{pid}").exists(), seconds=30, what="the client ends")
    subprocess.run(["umount", "-l", str(cluster.mount)], check=False, capture_output=True)


def find_violation(steps, base, *, everything):
    """Describe how the state after a crash is invalid; None if it is allowed."""
    names = {p.name for p in base.iterdir()}
    named = next((s for s in steps if s in ("rename", "unlink")), None)
    sure = (
        everything or any(s in ("fsync", "syncdir") for s in steps[steps.index(named) :])
        if named
        else False
    )
    before, after = {"file"}, {"rename": {"new"}, "unlink": set()}.get(named, {"file"})
    if names != after and (sure or names != before):
        return f"names {names}"
    if not names:
        return None
    data = (base / names.pop()).read_bytes()
    if len(data) not in (3 * PAGE, 3 * PAGE + 10):
        return f"{len(data)} bytes"
    synced = everything
    for number, step in enumerate(steps):
        if step in ("msync", "fsync") and "map" in steps[:number]:
            synced = True
    written = set(data[100:5000])
    if synced and OLD[0] in written:
        return "a synced mmap write is lost"
    if everything and "later" in steps and set(data[200:300]) != {LATER[0]}:
        return "the last write through the map is lost"
    if not written <= {OLD[0], NEW[0], LATER[0]}:
        return f"bytes that were never written: {written}"
    if set(data[5000 : 3 * PAGE]) != {OLD[0]} or set(data[:100]) != {OLD[0]}:
        return "bytes beside the write have changed"
    return None


def test_a_private_mapping_does_not_change_the_file(cluster):
    path = cluster.mount / "private"
    path.write_bytes(OLD * PAGE)
    with (
        path.open("r+b") as file,
        mmap.mmap(
            file.fileno(), PAGE, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ | mmap.PROT_WRITE
        ) as mapped,
    ):
        mapped[:10] = NEW * 10
        mapped.flush()
    assert path.read_bytes() == OLD * PAGE
