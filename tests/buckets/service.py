"""The address and credentials of an S3 service that a test has started."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from cfs.fs.bucket.client import S3Bucket
from cfs.fs.bucket.port import Account


@dataclass
class Service:
    endpoint: str
    bucket: str = "bucket"
    key_id: str = "test-key"
    secret: str = "test-secret"

    @property
    def account(self) -> Account:
        return Account(endpoint=self.endpoint, key_id=self.key_id, secret=self.secret)

    def client(self, prefix: str = "", **options) -> S3Bucket:
        return S3Bucket(self.bucket, prefix, self.account, **options)

    def options(self, directory: Path) -> list[str]:
        """Write a credentials file; return the options that point `cfs` at this service."""
        file = directory / "s3-credentials"
        file.write_text(
            f"[default]\naws_access_key_id = {self.key_id}\naws_secret_access_key = {self.secret}\n"
        )
        return ["--s3-endpoint", self.endpoint, "--s3-credentials", str(file)]
