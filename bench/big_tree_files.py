"""The tree of `bench.big_tree` and `bench.index`: its import through mounts, and its check.

Files are named projectNNN/runNN/fileNN.EXT, and belong to seven users. Their contents follow from
their paths, so a check needs no record of what was written.
"""

from __future__ import annotations

import hashlib
import multiprocessing
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from cfs.cli.mount_control import open_control

FANOUT = 100
PROJECT_FILES = FANOUT * FANOUT
NAMES = [f"file{n:02}.{('log', 'csv', 'jpg', 'bin')[n % 4]}" for n in range(FANOUT)]
RUNS = [f"run{n:02}" for n in range(FANOUT)]
DATA_BYTES_MAX = 1000
IMPORTERS = 10
"""Processes for each mount. On a busy machine, one alone leaves its batches nearly empty."""
READERS = 8
"""Threads of a survey, which keep the mount busy."""
CHECKED_DIRECTORIES = 20
"""A check reads about this many directories, or one of each project if that is more."""


class Tree(NamedTuple):
    files: int
    with_data: int
    """How many of the files in each directory are not empty."""

    @property
    def projects(self):
        return range(self.files // PROJECT_FILES)

    @property
    def directories(self):
        return len(self.projects) * (1 + FANOUT)

    def import_projects(self, mounts, projects):
        """Write projects durably, spread over the mounts. They may exist in part."""
        tops = {p: mounts[p % len(mounts)] / _project(p) for p in projects}
        for top in tops.values():
            top.mkdir(0o755, exist_ok=True)
        start = multiprocessing.get_context("fork").Process
        importers = [
            start(target=self._import, args=({p: t for p, t in tops.items() if t.parent == m}, n))
            for m in mounts
            for n in range(IMPORTERS)
        ]
        try:
            for importer in importers:
                importer.start()
            for importer in importers:
                importer.join()
        finally:
            for importer in filter(start.is_alive, importers):
                importer.kill()
                importer.join()
        if any(importer.exitcode for importer in importers):
            raise OSError(f"the import of projects {projects[0]} to {projects[-1]} has failed")
        for mount in mounts:
            with open_control(mount) as control:
                control.sync()

    def check(self, mounts):
        """List every project and read a sample, each on another mount than its importer's.

        Returns the number of files read. Raises ValueError.
        """
        _expect(_listing(mounts[0]), sorted(map(_project, self.projects)), mounts[0])
        step = min(FANOUT, max(1, len(self.projects) * FANOUT // CHECKED_DIRECTORIES))
        count = 0
        for project in self.projects:
            top = mounts[(project + 1) % len(mounts)] / _project(project)
            _expect(_listing(top), RUNS, top)
            for run in range(project % step, FANOUT, step):
                _expect(_listing(top / RUNS[run]), NAMES, top / RUNS[run])
                for number, name in enumerate(NAMES):
                    path = top / RUNS[run] / name
                    expected = _owner(run), self._data(project, run, number)
                    _expect((path.stat().st_uid, path.read_bytes()), expected, path)
                count += FANOUT
        return count

    def survey(self, mount, projects):
        """Check every name, owner and byte of projects; return a digest of each one's attributes.

        Equal digests mean equal inode numbers, modes, groups, link counts and times. Raises
        ValueError.
        """
        _expect(_listing(mount), sorted(map(_project, self.projects)), mount)
        digests = {}
        with ThreadPoolExecutor(READERS) as readers:
            for project in projects:
                top = mount / _project(project)
                _expect(_listing(top), RUNS, top)
                runs = readers.map(partial(self._survey_run, top, project), range(len(RUNS)))
                attributes = _attributes(top.stat()) + b"".join(runs)
                digests[top.name] = hashlib.sha256(attributes).hexdigest()
        return digests

    def _survey_run(self, top, project, run):
        directory = top / RUNS[run]
        with os.scandir(directory) as entries:
            files = {entry.name: entry.stat() for entry in entries}
        _expect(sorted(files), NAMES, directory)
        for number, name in enumerate(NAMES):
            data = (directory / name).read_bytes() if files[name].st_size else b""
            expected = _owner(run), self._data(project, run, number)
            _expect((files[name].st_uid, data), expected, f"{directory}/{name}")
        return b"".join(map(_attributes, (directory.stat(), *map(files.get, NAMES))))

    def _import(self, tops, first_run):
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.SIG_DFL)
        os.umask(0)
        for project, top in tops.items():
            for run in range(first_run, FANOUT, IMPORTERS):
                self._fill(top / RUNS[run], project, run)

    def _fill(self, path, project, run):
        """Create a directory's files as their owner, which saves a chown of each."""
        existing = _listing(path) if path.exists() else []
        path.mkdir(0o777, exist_ok=True)
        directory = os.open(path, os.O_PATH)
        os.seteuid(_owner(run))
        for number, name in enumerate(NAMES):
            data = self._data(project, run, number)
            if name in existing and (not data or os.stat(name, dir_fd=directory).st_size):
                continue
            file = os.open(name, os.O_WRONLY | os.O_CREAT, 0o644, dir_fd=directory)
            if data:
                os.write(file, data)
            os.close(file)
        os.seteuid(0)
        os.close(directory)

    def _data(self, project, run, number):
        """Return 100 to `DATA_BYTES_MAX` bytes that neither compress nor repeat, or none."""
        if number >= self.with_data:
            return b""
        data = hashlib.shake_128(b"%d/%d/%d" % (project, run, number)).digest(DATA_BYTES_MAX)
        return data[: 100 + int.from_bytes(data[:2]) % (DATA_BYTES_MAX - 99)]


def _project(number):
    return f"project{number:03}"


def _owner(run):
    return 1000 + run % 7


def _attributes(status):
    identity = status.st_ino, status.st_mode, status.st_uid, status.st_gid, status.st_nlink
    return b"%d %d %d %d %d %d %d\n" % (*identity, status.st_mtime_ns, status.st_ctime_ns)


def _listing(directory):
    return sorted(path.name for path in directory.iterdir())


def _expect(found, expected, path):
    if found != expected:
        raise ValueError(f"{path} differs from what was imported: {str(found)[:200]}")
