"""Two users who work with SQLite, git and rsync while a test changes the cluster."""

import contextlib
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor

from tests.system.cluster import make_accessible, run

UIDS = (1001, 1002)
PAUSE_S = 3
ROUND = """
git init -q --template= .
rsync -a "$2" file$1
git add file$1
git -c user.name=u -c user.email=u@example.org commit -qm $1
sqlite3 db "create table if not exists t(n); insert into t values($1)"
"""
CHECK = """
git fsck --full >&2
git ls-files | git hash-object --stdin-paths | sort | cksum
git ls-tree --object-only HEAD | sort | cksum
git log --reverse --format=%s | xargs
sqlite3 -readonly db "pragma integrity_check; select group_concat(n, ' ') from t"
"""


def shell(uid, directory, script, *arguments):
    """Run a shell script as a user, and return its output."""
    environment = {"PATH": os.defpath, "HOME": str(directory)}
    return run(
        "sh",
        "-ec",
        script,
        "-",
        *arguments,
        cwd=directory,
        user=uid,
        group=uid,
        extra_groups=(),
        env=environment,
        timeout=300,
    ).stdout


class Users:
    """Counts the rounds completed in each project; a round adds a commit and a database row."""

    def __init__(self, scratch):
        self._scratch = scratch
        self.rounds = {}

    @contextlib.contextmanager
    def working(self, mount, parent):
        """Let each user work in a project below `parent` during the block, and once after it."""
        make_accessible(mount, self._scratch / "any")
        done = threading.Event()

        def work(uid):
            project = (parent / str(uid)).relative_to(mount)
            run("install", "-d", "-o", uid, "-g", uid, mount / project)
            while not done.wait(PAUSE_S):
                self._round(mount, project)
            self._round(mount, project)

        with ThreadPoolExecutor() as pool:
            workers = [pool.submit(work, uid) for uid in UIDS]
            try:
                yield
            finally:
                done.set()
            for worker in workers:
                worker.result()

    def work(self, mount, parent):
        """Complete one round for each user."""
        with self.working(mount, parent):
            pass

    def verify(self, root):
        """Check that a mount or snapshot has exactly the completed rounds."""
        make_accessible(root)
        for project, count in self.rounds.items():
            files, committed, *rest = shell(int(project.name), root / project, CHECK).splitlines()
            numbers = " ".join(map(str, range(count)))
            assert (files, rest) == (committed, [numbers, "ok", numbers]), project

    def _round(self, mount, project):
        number, source = self.rounds.get(project, 0), self._scratch / project.name
        source.write_bytes(random.Random(f"{project}/{number}").randbytes(150_000))
        shell(int(project.name), mount / project, ROUND, number, source)
        self.rounds[project] = number + 1
