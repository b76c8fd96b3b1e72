"""A stress test process that races others with every kind of system call on a few names.

    python -m tests.system.hammer DIRECTORY SEED SECONDS

Between the calls it writes bystander files into the same directory, which no other process touches.
It prints JSON: how often each call had each outcome, the outcomes that a local file system cannot
give, and how many bystanders it wrote.
"""

import contextlib
import errno
import json
import os
import random
import stat
import sys
import time
from collections import Counter
from errno import EEXIST, EINVAL, EISDIR, ENODATA, ENOENT, ENOTDIR, ENOTEMPTY, EPERM

from cfs.fs.meta.shard.leader import LINGER_S

FILES = ("a", "b", "c")
"""The names in the stress test's shared directory that are only ever regular files."""
MIXED = ("d", "e", "d/a", "d/e", "a")
"""Test paths that may be files or directories, and whose parents are created and removed.

`a` is only ever made a file.
"""
STEADY = "steady"
"""A stress test file that is replaced by rename but never removed, so lookups must find it."""
CALLS_MAX = 200_000
PATH = {ENOENT, ENOTDIR}


def bystander(seed, number):
    """Return the name and contents of a control file that a stress test must leave intact."""
    size = (1, 300, 5000, 20_000)[number % 4]
    return f"bystander-{seed}-{number}", random.Random(f"{seed}/{number}").randbytes(size)


class Hammer:
    def __init__(self, seed):
        self.seed = seed
        self.rng = random.Random(seed)
        self.outcomes = Counter()
        self.wrong = []
        self.bystanders = 0

    def call(self, label, allowed, function, *arguments):
        """Make a system call, noting any unexpected errno; return its result, or None on error."""
        try:
            result = function(*arguments)
        except OSError as error:
            name = errno.errorcode[error.errno]
            self.outcomes[f"{label} {name}"] += 1
            if error.errno not in (allowed() if callable(allowed) else allowed):
                self.wrong.append(f"{label}{arguments}: {name}"[:200])
            return None
        self.outcomes[f"{label} ok"] += 1
        return result

    def name(self):
        """Return a random stress test path, and the errnos that its lookup may validly give."""
        name = self.rng.choice((*FILES, *FILES, *MIXED, STEADY))
        return name, set() if name == STEADY else {ENOENT} if name in FILES else PATH

    def use(self, fd, *, writable):
        """Make system calls on an open file, which must succeed despite renames and unlinks."""
        calls = [
            ("fstat", os.fstat, fd),
            ("fchmod", os.fchmod, fd, self.rng.choice((0o600, 0o644))),
            ("fsetxattr", os.setxattr, fd, "user.open", b"1"),
            ("pread", os.pread, fd, 100, 0),
        ]
        if writable:
            data = self.rng.randbytes(self.rng.choice((1, 100, 20_000)))
            calls += [("write", os.write, fd, data)] * 3
            calls += [("ftruncate", os.ftruncate, fd, 10), ("fsync", os.fsync, fd)]
        for label, *call in self.rng.sample(calls, 2):
            self.call(label, {EISDIR} if label == "pread" else (), *call)
        self.call("close", (), os.close, fd)

    def do_create(self):
        name, _ = self.name()
        extra = self.rng.choice((0, os.O_TRUNC, os.O_EXCL, os.O_APPEND))
        allowed = {EEXIST} if extra == os.O_EXCL else set()
        allowed |= set() if name in (*FILES, STEADY) else {EISDIR, *PATH}
        fd = self.call("create", allowed, os.open, name, os.O_RDWR | os.O_CREAT | extra, 0o644)
        if fd is not None:
            self.use(fd, writable=True)

    def do_open(self):
        name, allowed = self.name()
        flags = self.rng.choice((os.O_RDONLY, os.O_RDWR, os.O_RDWR | os.O_TRUNC))
        fd = self.call("open", allowed | {EISDIR}, os.open, name, flags)
        if fd is not None:
            self.use(fd, writable=flags != os.O_RDONLY)

    def do_path(self):
        """Open a file with O_PATH, randomly unlink it, and check that the descriptor works."""
        name = self.rng.choice(FILES)
        began = time.monotonic()
        fd = self.call("O_PATH", {ENOENT}, os.open, name, os.O_PATH)
        if fd is None:
            return

        def allowed():  # the limit that docs/posix.md states
            return {ENOENT, errno.ESTALE} if time.monotonic() - began > LINGER_S else ()

        if self.rng.random() < 0.5:
            self.call("unlink", {ENOENT}, os.unlink, name)
        self.call("O_PATH fstat", allowed, os.fstat, fd)
        link = f"/proc/self/fd/{fd}"
        self.call("O_PATH chmod", allowed, os.chmod, link, 0o640)
        flags = os.O_RDWR | self.rng.choice((0, os.O_TRUNC))
        again = self.call("O_PATH reopen", allowed, os.open, link, flags)
        if again is not None:
            self.use(again, writable=True)
        os.close(fd)

    def do_unlink(self):
        self.call("unlink", {EISDIR, *PATH}, os.unlink, self.rng.choice((*FILES, *MIXED)))

    def do_rename(self):
        if self.rng.random() < 0.7:
            self.call("rename file", {ENOENT}, os.rename, *self.rng.sample(FILES, 2))
        else:
            allowed = {EISDIR, ENOTEMPTY, EINVAL, *PATH}
            self.call("rename", allowed, os.rename, *self.rng.sample(MIXED[:-1], 2))

    def do_replace(self):
        temporary = f"new-{self.seed}"
        fd = self.call("create own", (), os.open, temporary, os.O_RDWR | os.O_CREAT, 0o644)
        if fd is not None:
            self.use(fd, writable=True)
            target = self.rng.choice((STEADY, STEADY, *FILES))
            self.call("replace", (), os.rename, temporary, target)

    def do_link(self):
        source, target = self.name()[0], self.rng.choice((*FILES, "d/a"))
        self.call("link", {EEXIST, EPERM, *PATH}, os.link, source, target)

    def do_attributes(self):
        name, allowed = self.name()
        label, more, *call = self.rng.choice(
            (
                ("stat", (), os.stat, name),
                ("chmod", (), os.chmod, name, 0o755),
                ("chown", (), os.chown, name, 0, self.rng.randrange(2)),
                ("utime", (), os.utime, name),
                ("truncate", {EISDIR}, os.truncate, name, self.rng.choice((0, 50))),
                ("setxattr", (), os.setxattr, name, "user.x", b"value"),
                ("getxattr", {ENODATA}, os.getxattr, name, "user.x"),
                ("listxattr", (), os.listxattr, name),
                ("removexattr", {ENODATA}, os.removexattr, name, "user.x"),
            )
        )
        self.call(label, {*allowed, *more}, *call)

    def do_directory(self):
        name = self.rng.choice(("d", "d", "e", "d/e"))
        label, more, function = self.rng.choice(
            (
                ("mkdir", {EEXIST}, os.mkdir),
                ("mkdir", {EEXIST}, os.mkdir),
                ("rmdir", {ENOTEMPTY}, os.rmdir),
                ("listdir", (), os.listdir),
            )
        )
        self.call(label, {*PATH, *more}, function, name)

    def do_bystander(self):
        name, data = bystander(self.seed, self.bystanders)
        fd = self.call("bystander", (), os.open, name, os.O_WRONLY | os.O_CREAT, stat.S_IRWXU)
        if fd is not None:
            self.call("bystander write", (), os.write, fd, data)
            self.call("bystander close", (), os.close, fd)
            self.bystanders += 1

    def run(self, seconds):
        weights = {
            self.do_create: 5,
            self.do_open: 3,
            self.do_path: 3,
            self.do_unlink: 4,
            self.do_rename: 3,
            self.do_replace: 2,
            self.do_link: 2,
            self.do_attributes: 5,
            self.do_directory: 3,
            self.do_bystander: 2,
        }
        end = time.monotonic() + seconds
        self.do_bystander()
        for _ in range(CALLS_MAX):
            if time.monotonic() > end:
                break
            self.rng.choices(list(weights), list(weights.values()))[0]()


def main(directory, seed, seconds):
    hammer = Hammer(int(seed))
    with contextlib.chdir(directory):
        hammer.run(float(seconds))
    report = {"outcomes": hammer.outcomes, "wrong": hammer.wrong, "bystanders": hammer.bystanders}
    print(json.dumps(report))


if __name__ == "__main__":
    main(*sys.argv[1:])
