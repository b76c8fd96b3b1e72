"""Random operation sequences of three users: S3 allows none of them what the mount would deny.

The mount is the oracle. Before each request it is asked, with the same user's credentials, to do
the same to the file, or to a stand-in with the same owner in the key's directory. No bucket here
has a policy, and no key has grants.
"""

from __future__ import annotations

import random
import stat
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

import pytest
from botocore.exceptions import ClientError

from cfs.core.api.meta import Attr
from cfs.core.api.s3 import Key
from cfs.core.errors import FsError
from cfs.fs.gateway.s3.objects.tree import GATEWAY, Bucket
from tests.system.cluster import full
from tests.unit.fs.gateway.s3.mounted import Mount
from tests.unit.fs.gateway.s3.served import ANN, BOB, BOTH_LAYOUTS, CYD, Served
from tests.unit.fs.gateway.s3.test_objects import keys_of
from tests.unit.fs.gateway.s3.test_uploads import begin, complete, send
from tests.unit.fs.gateway.s3.test_versions import set_versioning, versions_of

pytestmark = BOTH_LAYOUTS
USERS = (ANN, BOB, CYD)
DIRECTORIES = ("a", "b", "a/c")
KEYS = ("f", "/x", "a", "a/", "a/f", "a//x", "b/f", "b/./x", "a/c/f", "a/c/", "f/g")
DIRECTORY_MODES = (0o700, 0o711, 0o750, 0o755, 0o770, 0o777, 0o777, 0o1777, 0o1777)
FILE_MODES = (0o600, 0o640, 0o644, 0o666)
STEPS = 150
STAND_IN = "stand-in"


def allows(attempt: Callable[[], object]) -> bool:
    try:
        attempt()
    except FsError:
        return False
    return True


class History:
    """A random sequence of S3 and mount operations by three users on one bucket."""

    def __init__(self, served: Served, bucket: str, seed: int) -> None:
        self.served, self.bucket, self.rng = served, bucket, random.Random(seed)
        self.root = Mount(served, bucket)
        self.clients = {user.uid: served.client(user) for user in USERS}
        self.outcomes: Counter[tuple[str, bool]] = Counter()
        self.uploads: list[tuple[dict[str, str], Key, list[dict[str, object]]]] = []

    # --- the oracle

    def directory_of(self, key: str) -> str:
        """Return the deepest existing directory on the path of an S3 object key."""
        path = ""
        for part in key.split("/")[:-1]:
            if part not in self.root.names(path):
                break
            if not stat.S_ISDIR(self.root.stat(f"{path}/{part}").mode):
                break
            path += f"/{part}"
        return path

    def files_of(self, key: str) -> dict[str, Attr]:
        """Return an S3 object's files by version id; the current one is under the empty id."""
        expiry, bucket = self.served.gateway.expiry, Bucket("", self.root.stat().ino, GATEWAY)
        older = self.served.do(expiry._versions.of, bucket, key.encode())
        by_version = {version.id: version.attr for version in older}
        if (current := self.served.do(expiry._tree.lookup, bucket, key.encode())) is not None:
            by_version[""] = current.attr
        return by_version

    def may_read(self, mount: Mount, key: str, file: Attr | None) -> bool:
        if file is None or not allows(lambda: mount.stat(f"{self.directory_of(key)}/.")):
            return False
        if stat.S_ISDIR(file.mode):
            return allows(lambda: mount.names(key))
        return allows(lambda: mount.read_inode(file.ino))

    def may_change(self, mount: Mount, key: str, owner: int | None) -> bool:
        """Return whether a user could create or remove an S3 key's file through a mount.

        With `owner`, try to remove a file of that owner; otherwise try to add one.
        """
        path = f"{self.directory_of(key)}/{STAND_IN}"
        if owner is None:
            allowed = allows(lambda: mount.write(path))
        else:
            self.root.call("mknod", *self.root.place(path), 0o600, uid=owner)
            allowed = allows(lambda: mount.remove(path))
        with suppress(FsError):
            self.root.remove(path)
        return allowed

    def may_replace(self, mount: Mount, key: str) -> bool:
        file = self.files_of(key).get("")
        return self.may_change(mount, key, file.uid if file and stat.S_ISREG(file.mode) else None)

    def check(self, name: str, request: Callable[[], object], *, allowed: bool) -> bool:
        try:
            request()
        except ClientError as error:
            assert error.response["ResponseMetadata"]["HTTPStatusCode"] < 500  # noqa: PT017
            self.outcomes[name, False] += 1
            return False
        assert allowed, f"S3 allowed a {name} that the mount denies"
        self.outcomes[name, True] += 1
        return True

    # --- steps

    def step(self) -> None:
        user, key = self.rng.choice(USERS), self.rng.choice(KEYS)
        steps = (self.on_mount, self.put, self.get, self.delete, self.listing, self.upload)
        (step,) = self.rng.choices(steps, (5, 5, 4, 3, 1, 2))
        step(self.clients[user.uid], Mount(self.served, self.bucket, user), user, key)

    def on_mount(self, _s3, mount: Mount, _user: Key, key: str) -> None:
        choice, directory = self.rng.choice, self.rng.choice(DIRECTORIES)
        path = key if key.endswith("f") else "f"
        with suppress(FsError):
            choice(
                [
                    lambda: mount.mkdir(directory, choice(DIRECTORY_MODES)),
                    lambda: self.root.chmod(directory, choice(DIRECTORY_MODES)),
                    lambda: self.root.chmod(directory, choice(DIRECTORY_MODES)),
                    lambda: self.root.chmod(path, choice(FILE_MODES)),
                    lambda: mount.write(path, b"mount", choice(FILE_MODES)),
                    lambda: mount.rename(directory, choice(DIRECTORIES)),
                    lambda: mount.remove(choice([directory, path])),
                ]
            )()

    def put(self, s3, mount: Mount, _user: Key, key: str) -> None:
        allowed = self.may_replace(mount, key)
        self.check(
            "put", lambda: s3.put_object(Bucket=self.bucket, Key=key, Body=b"s3"), allowed=allowed
        )

    def some_version(self, key: str) -> tuple[dict[str, str], Attr | None]:
        files = self.files_of(key)
        version = self.rng.choice(["", *sorted(files)])
        if version == "null" and "" in files:
            version = ""  # the current version may also have the id null
        named = {"VersionId": version} if version else {}
        return {"Bucket": self.bucket, "Key": key, **named}, files.get(version)

    def get(self, s3, mount: Mount, _user: Key, key: str) -> None:
        where, file = self.some_version(key)
        read = self.rng.choice([s3.get_object, s3.head_object, s3.get_object_tagging])
        self.check("get", lambda: read(**where), allowed=self.may_read(mount, key, file))

    def delete(self, s3, mount: Mount, _user: Key, key: str) -> None:
        where, file = self.some_version(key)
        if file is None:  # deleting nothing succeeds, but leaves a marker only where one may write
            before, allowed = self.files_of(key), self.may_change(mount, key, None)
            self.check("delete", lambda: s3.delete_object(**where), allowed=True)
            assert allowed or self.files_of(key).keys() == before.keys()
            return
        beside = key.rstrip("/") if stat.S_ISDIR(file.mode) else key
        allowed = self.may_change(mount, beside, file.uid)
        self.check("delete", lambda: s3.delete_object(**where), allowed=allowed)

    def listing(self, s3, mount: Mount, _user: Key, _key: str) -> None:
        listed = {*keys_of(s3, self.bucket), *(key for key, *_ in versions_of(s3, self.bucket))}
        for key in listed:
            file = self.files_of(key).get("")
            is_directory = file and stat.S_ISDIR(file.mode)
            with suppress(FsError):  # an empty directory is listed even if an object has its key
                is_directory = is_directory or (key.endswith("/") and not self.root.names(key))
            named = key.rstrip("/") if is_directory else key
            assert allows(lambda named=named: mount.names(self.directory_of(named))), key
        self.outcomes["listing", len(listed) > 0] += 1

    def upload(self, s3, mount: Mount, user: Key, key: str) -> None:
        if not self.uploads:

            def start() -> None:
                upload = begin(s3, self.bucket, key)
                self.uploads.append((upload, user, send(s3, upload, [b"part"])))

            self.check("upload", start, allowed=self.may_change(mount, key, None))
            return
        upload, owner, parts = self.uploads[0]
        if self.rng.random() < 0.7:
            allowed = user == owner and self.may_replace(mount, upload["Key"])
            ended = self.check("upload", lambda: complete(s3, upload, parts), allowed=allowed)
        else:
            allowed = user == owner or self.may_change(mount, upload["Key"], owner.uid)
            ended = self.check(
                "upload", lambda: s3.abort_multipart_upload(**upload), allowed=allowed
            )
        if ended:
            self.uploads.clear()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(full(40, 1)))
def test_s3_allows_nothing_that_the_mount_denies(s3, served, bucket, seed) -> None:
    history = History(served, bucket, seed)
    history.root.chmod("", 0o1777 if seed % 2 else 0o777)
    for step in range(STEPS):
        if step == STEPS // 4:
            set_versioning(s3, bucket)
        history.step()
    for outcome in (("put", True), ("put", False), ("get", True), ("get", False)):
        assert history.outcomes[outcome], history.outcomes
