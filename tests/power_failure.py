"""Power failures for code that works with paths: a strict model, and a real file system.

ext4 commits all its directories with any sync, so it hides a missing one. `outcomes` assumes only
what POSIX promises: a sync makes one file's contents or one directory's entries durable, and every
other change may survive or not. It watches Python's calls, but not those of SQLite and LMDB. Those
are tested on `Ext4`.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
import shutil
import stat
import struct
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest

from tests.chaos.machines import FS_IOC_SHUTDOWN, NO_LOG_FLUSH

DATABASES = (".db", ".db-wal", ".mdb")
CHANGES_MAX = 10
"""The most unsynced changes at one time; each doubles the number of outcomes."""

needs_loop = pytest.mark.skipif(
    os.geteuid() != 0 or not Path("/dev/loop-control").exists(),
    reason="needs root and loop devices",
)


class Outcomes(NamedTuple):
    """The results of reading the trees that power failures during and after an action can leave."""

    during: set
    after: set


def outcomes(top, action, read, *, synced_elsewhere=DATABASES):
    """Run `action`, which changes the durable tree at `top`, and `read` each possible remainder.

    `read` gets the path of a copy. The contents of files with a suffix in `synced_elsewhere` always
    survive, but not their names.
    """
    with contextlib.ExitStack() as stack:
        model, during = _Model(top, synced_elsewhere, stack), set()

        def sync(file):
            during.update(model.remainders())
            model.sync(os.fstat(file if isinstance(file, int) else file.fileno()).st_ino)

        with mock.patch.multiple(os, fsync=sync, fdatasync=sync):
            action()
        after = model.remainders()
    results = {tree: _read_copy(tree, read, top.parent) for tree in during | after}
    return Outcomes(set(results.values()), {results[tree] for tree in after})


class _Model:
    """The current and the durable state of each inode: bytes, a link's path, or inodes by name."""

    def __init__(self, top, synced_elsewhere, stack):
        self._top, self._synced_elsewhere, self._stack = top, synced_elsewhere, stack
        self._modes, self._now, self._durable = {}, {}, {}
        self._root = self._scan(top)
        self._durable = dict(self._now)

    def sync(self, inode):
        if inode in self._now:
            self._durable[inode] = self._now[inode]

    def remainders(self):
        """Return the trees that result from each subset of the unsynced changes."""
        self._scan(self._top)
        changes = self._changes()
        assert len(changes) <= CHANGES_MAX, "too many changes are unsynced"
        trees = set()
        for kept in itertools.product((False, True), repeat=len(changes)):
            state = dict(self._durable)
            for inode, name in itertools.chain(*itertools.compress(changes, kept)):
                now = self._now[inode]
                state[inode] = now if name is None else {**state[inode], name: now.get(name)}
            trees.add(self._tree(state, self._root))
        return trees

    def _scan(self, path):
        status = path.lstat()
        inode, is_directory = status.st_ino, stat.S_ISDIR(status.st_mode)
        if inode not in self._modes:  # an open inode's number is not reused
            self._stack.callback(os.close, os.open(path, os.O_PATH | os.O_NOFOLLOW))
            self._durable[inode] = {} if is_directory else b""
        self._modes[inode] = stat.S_IMODE(status.st_mode)
        if is_directory:
            self._now[inode] = {child.name: self._scan(child) for child in path.iterdir()}
        elif stat.S_ISLNK(status.st_mode):  # its target is as durable as its name
            self._now[inode] = self._durable[inode] = path.readlink()
        else:
            self._now[inode] = path.read_bytes()
            if path.name.endswith(self._synced_elsewhere):
                self.sync(inode)
        return inode

    def _changes(self):
        """Return the unsynced changes. The two names of a rename change together."""
        changes = {}
        for inode, now in self._now.items():
            if isinstance(old := self._durable[inode], dict):
                for name in {name for name, _ in old.items() ^ now.items()}:
                    changes.setdefault(now.get(name) or old[name], []).append((inode, name))
            elif old != now:
                changes[-inode] = [(inode, None)]
        return list(changes.values())

    def _tree(self, state, inode):
        if isinstance(held := state[inode], dict):
            held = frozenset((name, self._tree(state, i)) for name, i in held.items() if i)
        return self._modes[inode], held


def _read_copy(tree, read, beside):
    def create(path, mode, held):
        if isinstance(held, Path):
            path.symlink_to(held)
            return
        if isinstance(held, bytes):
            path.write_bytes(held)
        else:
            path.mkdir(exist_ok=True)
            for name, child in held:
                create(path / name, *child)
        path.chmod(mode)

    with tempfile.TemporaryDirectory(dir=beside) as copy:
        create(Path(copy), *tree)
        return read(Path(copy))


class Ext4:
    """A small ext4 on a loop device, which loses all blocks that it has not written yet."""

    def __init__(self, directory):
        self._directory, self._mounts = directory, contextlib.ExitStack()

    def __enter__(self):
        image = self._directory / "image"
        subprocess.run(["mkfs.ext4", "-q", "-b", "4096", image, "32M"], check=True)
        self.path = self._mount(image)
        return self

    def __exit__(self, *_):
        self._mounts.close()

    def cut_power(self):
        """Stop all writes to the device, and return the path at which its remainder is mounted."""
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, FS_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        finally:
            os.close(descriptor)
        return self._mount(shutil.copy(self._directory / "image", self._directory / "remainder"))

    def _mount(self, image):
        point = image.with_suffix(".mounted")
        point.mkdir()
        subprocess.run(["mount", "-o", "loop,commit=600", image, point], check=True)
        self._mounts.callback(subprocess.run, ["umount", "--lazy", point], check=True)
        return point
