"""A gateway whose access table and session clock a test can change, and its temporary keys."""

from __future__ import annotations

import functools
import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import boto3
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import ClientError
from msgspec.structs import replace

from cfs.core.api.s3 import Key, Seal
from cfs.core.api.volumes import Limits
from cfs.fs.gateway.s3.auth import access
from tests.unit.fs.gateway.s3.served import serve
from tests.unit.fs.gateway.s3.users import TABLE, Users

SEALED = replace(TABLE, seal=Seal(key=bytes(range(32)), term=1))
ROLE = {"RoleArn": "arn:aws:iam::000000000000:role/any", "RoleSessionName": "job"}
ARN = "arn:aws:s3:::"


class Sts(Users):
    """The users of a gateway that issues temporary keys."""

    def __init__(self, served) -> None:
        super().__init__(served)
        self.ahead_s = 0
        """How far the clock of sessions is ahead."""
        served.gateway._credentials._latest = self

    def time_ns(self) -> int:
        return time.time_ns() + self.ahead_s * 10**9

    def set(self, **fields: Any) -> None:
        """Replace the access table by `SEALED` with these changes, at once."""
        self.served._table = replace(SEALED, **fields)
        self.served.do(self.served.gateway._access.refresh)

    def client(self, keys: Key | dict[str, str] | None, service: str = "s3", **config: Any):
        if isinstance(keys, Key):
            keys = {"AccessKeyId": keys.access, "SecretAccessKey": keys.secret}
        if keys is None:
            keys, config = {}, {"signature_version": UNSIGNED}
        return boto3.client(
            service,
            endpoint_url=self.served.url,
            region_name="us-east-1",
            config=Config(retries={"total_max_attempts": 1}, parameter_validation=False, **config),
            aws_access_key_id=keys.get("AccessKeyId"),
            aws_secret_access_key=keys.get("SecretAccessKey"),
            aws_session_token=keys.get("SessionToken"),
        )

    def assume(self, source, *statements: dict[str, Any], **more: Any) -> dict[str, str]:
        policy = {"Policy": policy_of(*statements)} if statements else {}
        return self.client(source, "sts").assume_role(**ROLE | policy | more)["Credentials"]

    @functools.cached_property
    def unsigned(self):
        return self.client(None, "sts")


@contextmanager
def serve_sts() -> Iterator[Sts]:
    with (
        mock.patch.object(access, "REFRESH_MIN_S", 0.0),
        serve(table=SEALED, volumes={"red": Limits()}) as served,
    ):
        yield Sts(served)


def policy_of(*statements: dict[str, Any]) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def allow(action: Any, *resources: str, **more: Any) -> dict[str, Any]:
    names = [ARN + name for name in resources] or "*"
    return {"Effect": "Allow", "Action": action, "Resource": names, **more}


def deny(action: Any, *resources: str) -> dict[str, Any]:
    return allow(action, *resources) | {"Effect": "Deny"}


def outcome(call: Any, *arguments: Any, **options: Any) -> str:
    """Return "ok", or the code of the error."""
    try:
        call(*arguments, **options)
    except ClientError as error:
        return error.response["Error"]["Code"]
    return "ok"
