"""Real programs of two users, on two mounts and through the gateways.

Each step writes in one place and checks the result in another. The live data stays bounded.
"""

from __future__ import annotations

import contextlib
import hashlib
import random
import shutil
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.chaos.wires import sh
from tests.soak.deployment import SERVICE_ADDRESSES, Deployment
from tests.soak.lanes import Lane, expect
from tests.system.samba import PASSWORD, USERS, smbclient_words
from tests.system.users import shell

FILES = 12
STEPS_PER_PROJECT = 12
TRANSACTIONS = 5
FILLING_PASSES = 160
"""Fills the inode caches of both gateways, which would take the whole run at a low pace."""
COMMIT = """
git init -q --template= .
cp "$1"/* .
git add -A
git -c user.name=u -c user.email=u@example.org commit -qm change
[ $(($(git rev-list --count HEAD) % 4)) != 0 ] || git gc -q --prune=now
git rev-parse HEAD
"""
BUILD = """
echo 'int n(void); int printf(const char *, ...); int main() { printf("%d", n()); }' >main.c
echo "int n(void) { return $1; }" >n.c
echo 'program: main.o n.o; gcc -o $@ $^' >Makefile
CCACHE_DIR="$PWD/cache" make -s CC='ccache gcc'
"""
SCHEMA = "create table t(id integer primary key, body); create table n as select 0 as n"
TRANSACTION = """
begin immediate; update n set n = n + 1; insert into t select n, randomblob(3000) from n;
delete from t where id <= (select n - 200 from n); commit;
"""
DATABASE_CHECK = """
pragma integrity_check; select count(*) = min(n, 200) and max(id) = n from t, n; select n from n
"""
NFS_UPLOAD = """
import os, pathlib, sys
from tests.system.libnfs import Client
sources, address, directory, uid = sys.argv[1:]
with Client(address, f"/gateways/{directory}", int(uid)) as client:
    for file in pathlib.Path(sources).iterdir():
        client.put(f"/{file.name}", file.read_bytes(), os.O_CREAT | os.O_SYNC)
"""
"""`nfs-cp` cannot use O_SYNC, and does not repeat the unstable writes that a gateway has lost."""


def digests(directory: Path) -> dict[str, str]:
    return {p.name: hashlib.sha256(p.read_bytes()).hexdigest()[:16] for p in directory.iterdir()}


def _sources(rng: random.Random, directory: Path, *, count: int = FILES) -> Path:
    """Fill a local directory with new files of up to 256 KiB, whose names partly recur."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    for number in rng.sample(range(2 * count), count):
        (directory / f"file{number}").write_bytes(rng.randbytes(int(2 ** rng.uniform(6, 18))))
    return directory


class MountPrograms:
    """Programs that write on one mount, and are checked on the other."""

    def __init__(self, cluster: Deployment, seed: int) -> None:
        self._cluster, self._rng = cluster, random.Random(f"{seed}/mounts")
        self._scratch = cluster.base / "mount-sources"
        self._steps: Counter[Path] = Counter()
        self._committed = 0
        self.lane = Lane(
            (self.git, self.sqlite, self.rsync, self.tar, self.make), 0.8, remote=False
        )
        database = cluster.clients[0].mount / "home/shared.db"
        sh("sqlite3", database, SCHEMA)
        database.chmod(0o666)

    @contextlib.contextmanager
    def _project(self, name: str) -> Iterator[tuple[int, Path, Path]]:
        """Yield a user, and a project of that user on both mounts; it restarts after a failure."""
        uid = self._rng.choice(list(USERS.values()))
        project = Path(f"home/{name}-{uid}")
        steps = self._steps.pop(project, 0)
        if steps % STEPS_PER_PROJECT == 0:
            path = self._cluster.clients[0].mount / project
            sh("rm", "-rf", path)
            sh("install", "-d", "-o", uid, "-g", uid, path)
        writer, reader = self._rng.sample(self._cluster.clients, 2)
        yield uid, writer.mount / project, reader.mount / project
        self._steps[project] = steps + 1

    def git(self) -> None:
        with self._project("git") as (uid, here, there):
            head = shell(uid, here, COMMIT, _sources(self._rng, self._scratch, count=4))
            check = "git fsck --full >&2; git rev-parse HEAD; git status --porcelain"
            expect(shell(uid, there, check), head, "the other mount's head and changes")

    def rsync(self) -> None:
        with self._project("rsync") as (uid, here, there):
            sources = _sources(self._rng, self._scratch)
            shell(uid, here, 'rsync -rt --delete --no-whole-file "$1"/ .', sources)
            expect(digests(there), digests(sources), "the copy")

    def tar(self) -> None:
        with self._project("tar") as (uid, here, there):
            sources = _sources(self._rng, self._scratch)
            shell(uid, here, 'rm -rf out; mkdir out; tar -czf all.tgz -C "$1" .', sources)
            shell(uid, there, "tar -xzf all.tgz -C out")
            expect(digests(here / "out"), digests(sources), "the extracted files")

    def make(self) -> None:
        with self._project("make") as (uid, here, there):
            number = self._rng.randrange(8)
            shell(uid, here, BUILD, number)
            expect(shell(uid, there, "./program"), str(number), "the program's output")

    def sqlite(self) -> None:
        """Commit to one database from both mounts at once. It lives as long as the run."""
        homes = [client.mount / "home" for client in self._cluster.clients]
        before = self._count(homes[0])
        expect(max(before, self._committed), before, "the commits so far")
        self._committed = before
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._sql, USERS.values(), homes, [TRANSACTION * TRANSACTIONS] * 2))
        self._committed += 2 * TRANSACTIONS
        expect(self._count(self._rng.choice(homes)), self._committed, "the commits")

    def _count(self, home: Path) -> int:
        *checks, count = self._sql(USERS["ann"], home, DATABASE_CHECK).split()
        expect(checks, ["ok", "1"] if int(count) else ["ok"], "the database's integrity")
        return int(count)

    def _sql(self, uid: int, home: Path, sql: str) -> str:
        return shell(uid, home, 'sqlite3 -bail -cmd ".timeout 200000" shared.db "$1"', sql)


class GatewayClients:
    """Clients that use a service address, and are checked on the mount that is never killed."""

    def __init__(self, cluster: Deployment, seed: int) -> None:
        self._cluster, self._rng = cluster, random.Random(f"{seed}/gateways")
        self._scratch, self._back = cluster.base / "gateway-sources", cluster.base / "downloads"
        steps = self.s3_rclone, self.nfs_libnfs, self.smb_smbclient
        self.lane = Lane(steps, 1.0, remote=True, first_passes=FILLING_PASSES)

    @contextlib.contextmanager
    def _transfer(self, name: str, count: int) -> Iterator[tuple[str, str, str]]:
        """Yield a user, an address and a directory, for an upload and a download of the sources."""
        user = self._rng.choice(list(USERS))
        path = self._cluster.clients[0].mount / f"gateways/{name}-{self._rng.getrandbits(32):x}"
        sh("install", "-d", "-o", USERS[user], "-g", USERS[user], path)
        _sources(self._rng, self._scratch, count=count)
        _sources(self._rng, self._back, count=0)
        try:
            yield user, self._rng.choice(SERVICE_ADDRESSES), path.name
            stored = digests(path)
            unfinished = [stored.pop(name) for name in list(stored) if name.startswith(".s3~")]
            expect(stored, digests(self._scratch), "the upload")
            expect(digests(self._back), digests(self._scratch), "the download")
            expect({p.stat().st_uid for p in path.iterdir()}, {USERS[user]}, "the owners")
            assert not unfinished, "temporary files are left"  # only a fault explains them
        finally:
            sh("rm", "-rf", path)

    def _run(self, *command: object) -> str:
        return sh(*self._cluster.wires.inside("h"), "env", "-i", "PATH=/usr/bin", *command)

    def s3_rclone(self) -> None:
        with self._transfer("s3", FILES) as (user, address, directory):
            if self._rng.random() < 0.25:  # a multipart upload
                (self._scratch / "large").write_bytes(self._rng.randbytes(1 << 20) * 6)
            key, remote = self._cluster.s3_keys[USERS[user]], f":s3:gateways/{directory}"
            options = (
                *("--config=/dev/null", "--s3-provider=Other", "--s3-no-check-bucket"),
                *(f"--s3-endpoint=http://{address}:9000", "--s3-upload-cutoff=5M"),
                *(f"--s3-access-key-id={key['access']}", f"--s3-secret-access-key={key['secret']}"),
            )
            self._run("rclone", *options, "sync", self._scratch, remote)
            self._run("rclone", *options, "sync", remote, self._back)

    def nfs_libnfs(self) -> None:
        with self._transfer("nfs", 5) as (user, address, directory):
            url = f"nfs://{address}/gateways/{directory}{{}}?uid={USERS[user]}&gid={USERS[user]}"
            python = f"PYTHONPATH={Path(__file__).parents[2]}", sys.executable
            self._run(*python, "-c", NFS_UPLOAD, self._scratch, address, directory, USERS[user])
            for line in self._run("nfs-ls", url.format("")).splitlines():
                if (name := line.split()[-1]) not in (".", ".."):
                    self._run("nfs-cp", url.format(f"/{name}"), self._back / name)

    def smb_smbclient(self) -> None:
        with self._transfer("smb", 5) as (user, address, directory):
            client = smbclient_words(address, 445, "gateways", f"{user}%{PASSWORD}")
            for command in (  # only the last of several commands decides the exit code
                f"lcd {self._scratch}; prompt; mput *",
                f"lcd {self._back}; prompt; mget *",
            ):
                output = self._run(*client, "-t", 120, "-D", directory, "-c", command)
                assert "NT_STATUS" not in output, output
