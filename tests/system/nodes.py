"""Test helpers for individual nodes: configuration, restarts and disk contents."""

import json
import os
import random
import re
import signal
import time

from cfs.fs.node import processes
from cfs.fs.root.cluster.health.status import TOTALS_AGE_S
from tests.system.cluster import LENIENT, cfs, full, until


def configure(cluster, name, section, **values):
    """Set keys in a section of a node's cfs.toml; they take effect after a restart."""
    path = cluster.state / name / "cfs.toml"
    lines = "".join(f"{key} = {value}\n" for key, value in values.items())
    text = path.read_text()
    head = f"[{section}]\n"
    path.write_text(text.replace(head, head + lines) if head in text else f"{text}\n{head}{lines}")


def pack_soon(cluster):
    """Restart metadata nodes so that small files move to storage nodes after 1 s instead of 20."""
    metas = cluster.nodes("meta")
    for name in metas:
        configure(cluster, name, "meta", pack_after_s=1)
    stop(cluster, *metas)
    cluster.up()


def stop(cluster, *names):
    """Stop nodes with SIGTERM and wait for them to exit."""
    for name in names:
        cluster.kill(name, signal.SIGTERM)
    for name in names:
        until(lambda name=name: not runs(cluster, name), seconds=60, what=f"{name} ends")


def runs(cluster, name):
    """Return whether a node's process is running, or is exiting and still holds its files."""
    pid = cluster.pid(name)
    return bool(pid) and (processes.running(cluster.state / name) == pid or processes.lingers(pid))


def remount(cluster):
    """Unmount and mount again, which drops the client's and the kernel's caches."""
    cfs("umount", cluster.mount)
    cluster.up()


def volumes(cluster, name):
    """Paths of a storage node's volume logs."""
    return sorted((cluster.state / name / "disk").glob("*.volume"))


def allocated(cluster):
    """Return the disk space that all volume logs occupy, in bytes."""
    paths = [p for name in cluster.nodes("storage") for p in volumes(cluster, name)]
    return sum(path.stat().st_blocks * 512 for path in paths)


def flip(path, *, every, seed):
    """Corrupt about one in `every` data bytes of a file, and return the count."""
    rng = random.Random(seed)
    count = 0
    with path.open("r+b", buffering=0) as file:
        for start, end in _data_ranges(file.fileno()):
            at = start + rng.randrange(every)
            while at < end:
                old = os.pread(file.fileno(), 1, at)
                os.pwrite(file.fileno(), bytes([old[0] ^ rng.randrange(1, 256)]), at)
                count += 1
                at += rng.randrange(1, 2 * every)
    return count


def _data_ranges(descriptor):
    size = os.fstat(descriptor).st_size
    at = 0
    while at < size:
        try:
            start = os.lseek(descriptor, at, os.SEEK_DATA)
        except OSError:  # nothing but a hole up to the end
            return
        at = os.lseek(descriptor, start, os.SEEK_HOLE)
        yield start, at


def find_bytes(directory, needles):
    """Search the names and contents of files below a directory; return (path, match) pairs."""
    pattern = re.compile(b"|".join(re.escape(n) for n in needles))
    files = sorted(p for p in directory.rglob("*") if p.is_file())
    matches = ((p, pattern.search(os.fsencode(p.name) + b"\n" + p.read_bytes())) for p in files)
    return [(path, match[0]) for path, match in matches if match]


def storage_status(status, name):
    """Return the storage statistics in a storage node's last heartbeat."""
    node = next(n for n in status["nodes"] if n["name"] == name)
    return node["heartbeat"]["store"]


def explain(cluster, path):
    """Return the JSON output of `cfs explain` for a path."""
    return json.loads(cfs("explain", path, "--json", "--dir", cluster.state / "admin").stdout)


def store_data_on(cluster, name, path):
    """Write a file whose reads go to a given storage node, and return its content.

    Placement is random and reads skip parity, so a node may serve no read of a small tree.
    """

    def stored():
        content = os.urandom(1_200_000)
        with path.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file)
        coded = [row for row in explain(cluster, path)["segments"] if row["form"] == "2+1"]
        return any(name in row["fragments"][index] for row in coded for index in "01") and content

    return until(stored, seconds=30 * LENIENT, what=f"{name} holds a data fragment of {path}")


def settle(cluster, logical=0):
    """Wait until the status shows at least the given data size, with none inline in metadata.

    The mount is synced first. Returns the byte totals of the status.
    """
    cfs("sync", cluster.mount)
    time.sleep(TOTALS_AGE_S)  # the status totals may lag behind recent writes

    def settled():
        totals = cluster.status()["bytes"]
        return totals if not totals["inline"] and totals["logical"] >= logical else None

    return until(settled, seconds=full(120, 30) * LENIENT, what="small files get into segments")


def write_tree(root, *, seed, small, medium, large_bytes):
    """Create a test tree with files of mixed sizes; return the contents by relative path."""
    rng = random.Random(seed)
    tree = {}
    for number in range(small):
        size = rng.randrange(1, 12_000)
        word = rng.randbytes(8).hex().encode()
        plain = number % 2 and b" ".join([word] * (size // 17 + 1))[:size]
        tree[f"d{number % 10}/small-{number}"] = plain or rng.randbytes(size)
    for number in range(medium):
        tree[f"medium-{number}"] = rng.randbytes(rng.randrange(50_000, 400_000))
    pieces = [rng.randbytes(1 << 20) for _ in range(large_bytes >> 20)]  # not 256 MiB at once
    tree["large"] = b"".join(pieces)
    copy_tree(tree, root)
    return tree


def copy_tree(tree, root):
    """Write a tree's content below a directory."""
    for name, content in tree.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)


def assert_same(tree, root):
    """Assert that the files below `root` have the contents given in `tree`."""
    wrong = [name for name, content in tree.items() if (root / name).read_bytes() != content]
    assert not wrong
