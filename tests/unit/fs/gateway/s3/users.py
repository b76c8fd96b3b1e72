"""A private-by-default gateway with several users, and what each can do through a mount."""

from __future__ import annotations

import itertools
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from botocore import UNSIGNED
from botocore.exceptions import ClientError

from cfs.core.api.meta import Attr, Caller
from cfs.core.api.s3 import Access, Bucket, Key
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from tests.unit.fs.gateway.s3.served import ANN, BOB, ROOT, Served, serve

CARL = Key(access="CARL", secret="carl's secret", user="carl", uid=1003, gid=1003)
_APP_BUCKETS = {"app": "write", "backups": "write"}
APP = Key(access="APP", secret="app", user="ann", uid=1001, gid=1001, grants=_APP_BUCKETS)
PUBLISHED = ("published", "republished")
TABLE = Access(
    keys=(ROOT, ANN, BOB, CARL, APP),
    buckets=tuple(Bucket(name=name, public=True) for name in PUBLISHED),
    private=True,
)
_NUMBERS = itertools.count(1)


class Users:
    """One S3 client for each user; test user Ann owns the buckets."""

    def __init__(self, served: Served) -> None:
        self.served = served
        self.root, self.ann, self.bob, self.carl, self.app = map(served.client, TABLE.keys)
        self.anonymous = served.client(signature_version=UNSIGNED)
        served.do(partial(served.files.setattr, ROOT_INO, mode=0o777))

    def bucket(self, *keys: str, name: str = "", **options: Any) -> str:
        """Create a bucket with objects, owned by the test user Ann."""
        name = name or f"anns-{next(_NUMBERS)}"
        self.ann.create_bucket(Bucket=name, **options)
        for key in keys:
            self.ann.put_object(Bucket=name, Key=key, Body=b"data")
        return name

    def allow(self, bucket: str, principal: Any, action: Any, rest: str = "/*") -> None:
        """Set a bucket policy with one Allow statement, as test user Ann."""
        resources = [f"arn:aws:s3:::{bucket}", f"arn:aws:s3:::{bucket}{rest}"]
        rule = {"Effect": "Allow", "Principal": principal, "Action": action, "Resource": resources}
        self.ann.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": rule}))

    def stat(self, path: str) -> Attr:
        attr: Attr = self.served.do(self.served.files.walk, path)
        return attr

    def change(self, path: str, **attributes: int) -> None:
        """Do chmod or chown as root on a mount."""
        self.served.do(partial(self.served.files.setattr, self.stat(path).ino, **attributes))

    def mount_reads(self, user: Key, path: str) -> bool:
        """Return whether a user can open a file for reading on a mount."""
        files, caller = self.served.files, Caller(user.uid, user.gid)

        async def read() -> None:
            ino = ROOT_INO
            for name in path.split("/"):
                ino = (await files.lookup(ino, name.encode(), caller=caller)).ino
            await files.release(await files.open(ino, os.O_RDONLY, caller=caller))

        try:
            self.served.do(read)
        except FsError:
            return False
        return True


@contextmanager
def serve_users() -> Iterator[Users]:
    with serve(table=TABLE) as served:
        yield Users(served)


def may(call: Any, bucket: str, key: str = "", **more: Any) -> bool:
    """Return whether an S3 request succeeds; any failure other than a 403 is raised."""
    try:
        call(Bucket=bucket, **({"Key": key} if key else {}), **more)
    except ClientError as error:
        if error.response["ResponseMetadata"]["HTTPStatusCode"] != 403:
            raise
        return False
    return True
