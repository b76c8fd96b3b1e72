"""An administrator's steps, which use each feature and check that its schedule turns over."""

from __future__ import annotations

import errno
import hashlib
import os
import random
import time
from collections import defaultdict
from pathlib import Path

from tests.chaos.run import HEAL_S
from tests.chaos.wires import sh
from tests.soak.deployment import (
    BACKUPS,
    BACKUPS_KEPT,
    QUOTA_BYTES,
    SNAPSHOTS_KEPT,
    TENANT_BYTES_PER_S,
    TRASH_S,
    Deployment,
)
from tests.soak.lanes import Lane, WrongResult, expect
from tests.soak.programs import digests
from tests.soak.results import Soak

ARCHIVED = 4
LATE_S = 300
"""How long after its time an entry may still be in the trash."""
ROUTES = (
    *("/performance", "/jobs", "/backups", "/forecast", "/classes", "/volumes", "/settings"),
    *("/events", "/shares", "/snapshots", "/trash", "/usage", "/contention", "/audit"),
)
TURNOVERS = ("snapshots taken", "snapshots expired", "backups taken", "backups pruned")


class Features:
    """The steps of the administrator and of the tenant. They use no mount that is ever killed."""

    def __init__(self, soak: Soak, cluster: Deployment, seed: int) -> None:
        self._soak, self._cluster, self._rng = soak, cluster, random.Random(f"{seed}/features")
        self._top = cluster.clients[0].mount
        self._seen: dict[str, set[object]] = defaultdict(set)
        self._anchor: tuple[str, ...] = ()
        self._dataset = self._write(self._top / "operator", 12 << 20)
        soak.acted.update(dict.fromkeys((*TURNOVERS, "trash expired"), 0))
        steps = (
            *(self.storage_class, self.snapshots, self.quota, self.volume, self.trash, self.clone),
            *(self.second_site, self.file_index, self.key_rotation, self.console, self.scrub),
            *(self.disk_cache, self.backups, self.fsck, self.audit_log, self.master_key),
        )
        self.lane = Lane(steps, 1.2, remote=True)

    def _write(self, directory: Path, size: int) -> Path:
        """Write a durable file that is named after its time and its digest."""
        data = self._rng.randbytes(size)
        path = directory / f"{time.time_ns()}-{hashlib.sha256(data).hexdigest()[:16]}"
        with (directory / "new").open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        return (directory / "new").rename(path)

    def _verify(self, path: Path) -> None:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            digest = hashlib.file_digest(file, "sha256").hexdigest()[:16]
        expect(digest, path.name.partition("-")[2], f"the digest of {path}")

    def _cfs(self, *words: object) -> str:
        return self._cluster.cfs("h", *words)

    def _turnover(self, what: str, gone: str, present: set[object], kept: int) -> None:
        self._seen[what] |= present
        self._soak.acted[f"{what} taken"] = len(self._seen[what])
        self._soak.acted[f"{what} {gone}"] = len(self._seen[what] - present)
        if len(present) > kept + 2:  # the newest comes before the oldest goes, also after a fault
            raise WrongResult(f"{sorted(present)} are more than the {kept} {what} to keep")

    def storage_class(self) -> None:
        """Keep a few files in a class, long enough for the tier to take them; read the oldest."""
        archive = self._top / "archive"
        new = self._write(archive, 1 << 20)
        if "mirror" not in (explained := self._cluster.admin("explain", new)):
            raise WrongResult(f"{new} is not in its class: {explained}")
        for old in sorted(archive.glob("*-*"))[:-ARCHIVED]:
            self._verify(old)
            old.unlink()

    def snapshots(self) -> None:
        directory = self._top / "home/.snapshots"
        names = {p.name for p in directory.iterdir() if p.name.startswith("minutely")}
        self._turnover("snapshots", "expired", names, SNAPSHOTS_KEPT)
        for mount in (self._cluster.tenant.mount, self._cluster.secondary.mount):
            kept = [p.name for p in (mount / ".snapshots").iterdir() if "minutely" in p.name]
            expect(kept[SNAPSHOTS_KEPT + 2 :], [], f"the surplus snapshots of {mount}")
        if names:
            sh("tar", "-cf", self._cluster.base / "snapshot.tar", "-C", directory / max(names), ".")

    def quota(self) -> None:
        self._exceed(self._top / "limited")

    def volume(self) -> None:
        mount = self._cluster.tenant.mount
        self._exceed(mount)
        for old in mount.glob("*-*"):
            self._verify(old)
            old.unlink()
        began = time.monotonic()
        self._write(mount, 4 * TENANT_BYTES_PER_S)
        if (took_s := time.monotonic() - began) < 2:
            raise WrongResult(f"four seconds of the volume's bandwidth took {took_s:.1f} s")

    def _exceed(self, directory: Path) -> None:
        with (directory / "excess").open("wb") as file:
            try:
                file.truncate(2 * QUOTA_BYTES)
                os.fsync(file.fileno())
            except OSError as error:
                if error.errno != errno.EDQUOT:
                    raise
            else:
                raise WrongResult(f"{directory} accepted twice its quota")

    def trash(self) -> None:
        directory = self._top / "operator"
        path = self._write(directory, 100_000)
        path.unlink()
        self._cfs("undelete", path)
        self._verify(path)
        path.unlink()
        entries = self._cluster.query("trash", "list", self._top)
        late_ns = time.time_ns() - (TRASH_S + LATE_S) * 10**9
        expect([e["path"] for e in entries if e["removed_ns"] < late_ns], [], "overdue entries")
        present = {entry["path"] for entry in entries}
        self._seen["trash"].add(f"/{path.relative_to(self._top)}")
        self._soak.acted["trash expired"] = len(self._seen["trash"] - present)

    def clone(self) -> None:
        source, target = self._top / "archive", self._top / f"operator/clone{time.time_ns()}"
        try:
            self._cfs("clone", source, target)
            expect({p.name for p in target.iterdir()}, {p.name for p in source.iterdir()}, "names")
            self._verify(max(target.glob("*-*")))
        finally:
            sh("rm", "-rf", target)

    def second_site(self) -> None:
        directory = self._top / "operator" / f"site{time.time_ns()}"
        directory.mkdir()
        try:
            path = self._write(directory, 300_000)
            copy = self._cluster.secondary.mount / path.relative_to(self._top)
            deadline = time.monotonic() + HEAL_S
            while not copy.exists():
                assert time.monotonic() < deadline, f"{copy} did not arrive"
                time.sleep(2.0)
            expect(digests(copy.parent), digests(directory), "the second site's copy")
        finally:
            sh("rm", "-rf", directory)

    def file_index(self) -> None:
        found = self._cluster.query("admin", "find", "/archive", "--type", "f")
        expected = {f"/archive/{p.name}" for p in (self._top / "archive").iterdir()}
        assert {row["path"] for row in found["rows"]} == expected, found  # it may lag in a fault

    def key_rotation(self) -> None:
        self._cluster.admin("key", "rotate")

    def master_key(self) -> None:
        self._cluster.admin("key", "replace-master")

    def console(self) -> None:
        for route in ROUTES:
            self._cluster.api(route)

    def scrub(self) -> None:
        expect(self._cluster.query("admin", "scrub", "--deep")["findings"], 0, "scrub's findings")

    def fsck(self) -> None:
        expect(self._cluster.query("admin", "fsck")["findings"], 0, "fsck's findings")

    def disk_cache(self) -> None:
        """Read a file that is larger than the mount's memory cache."""
        self._verify(self._dataset)

    def backups(self) -> None:
        """List the backups. Their schedule verifies them, and damage would show in the health."""
        listed = self._cluster.query("backup", "list", BACKUPS, *self._cluster.bucket_options)
        self._turnover("backups", "pruned", {b["number"] for b in listed["backups"]}, BACKUPS_KEPT)

    def audit_log(self) -> None:
        output = self._cluster.admin("admin", "audit", "--verify", *self._anchor)
        self._anchor = ("--anchor", output.split()[-1])
