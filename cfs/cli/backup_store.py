"""Opens the backup destination named on the command line: a directory or an S3 URL."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.aws_keys import find_key
from cfs.fs.bucket.port import Account
from cfs.fs.node.configuration import ConfigurationError, S3Section
from cfs.fs.recovery.directory import Directory
from cfs.fs.recovery.port import Objects

_FOREIGN = re.compile(r"[A-Za-z][\w.+-]*:")
"""Matches a URL scheme or a `host:` prefix."""

Endpoint = Annotated[
    str, typer.Option("--s3-endpoint", help="URL of the S3 service. Default: AWS.")
]
Region = Annotated[str, typer.Option("--s3-region", help="Region of the bucket.")]
Credentials = Annotated[
    Path | None,
    typer.Option(
        "--s3-credentials",
        help="AWS credentials file, or env for the AWS variables. "
        "Default: ~/.aws/credentials, or else those.",
    ),
]
CaFile = Annotated[
    Path | None, typer.Option("--s3-ca", help="PEM file with the CA of the S3 service.")
]


def open_store(
    place: str,
    endpoint: str = "",
    region: str = "",
    credentials: Path | None = None,
    section: S3Section | None = None,
    ca: Path | None = None,
) -> Objects:
    """Open a backup destination, taking omitted options from the `[s3]` configuration.

    The environment supplies only what neither of those sets; `aws_keys` has the rules for the key.
    """
    if not place.startswith("s3://"):
        check_directory(place)
        return Directory(Path(place))
    from cfs.fs.bucket.client import S3Bucket  # noqa: PLC0415 - 5 MB that few commands need

    bucket, _, prefix = place.removeprefix("s3://").partition("/")
    if not bucket:
        raise ConfigurationError(f"{place} names no bucket; write s3://BUCKET/PREFIX")
    account = read_account(endpoint, region, credentials, section, ca)
    return S3Bucket(bucket, prefix.strip("/"), account)


def check_directory(place: str) -> None:
    """Raise ConfigurationError for a destination that looks like a URL or a remote path."""
    if _FOREIGN.match(place) and not Path(place).exists():
        raise ConfigurationError(
            f"{place} is neither a directory nor s3://BUCKET/PREFIX; the address of an S3 "
            "service is given by --s3-endpoint"
        )


def read_account(
    endpoint: str,
    region: str,
    credentials: Path | None,
    section: S3Section | None,
    ca: Path | None = None,
) -> Account:
    """Combine the `--s3` options with the `[s3]` configuration, and read the files they name."""
    configured = section or S3Section()
    named = Path(configured.credentials).expanduser() if configured.credentials else None
    key = find_key(credentials or named)
    ca = ca or key.ca_file
    certificate = ca.read_text(errors="replace") if ca else ""
    if ca and "BEGIN CERTIFICATE" not in certificate:
        raise ConfigurationError(f"{ca} holds no certificate; give a PEM file with --s3-ca")
    if configured.region == S3Section().region:
        region = region or key.region
    return Account(
        endpoint=endpoint or configured.endpoint or endpoint_from_environment() or key.endpoint,
        region=region or configured.region,
        key_id=key.key_id,
        secret=key.secret,
        token=key.token,
        ca_certificate=certificate,
    )


def report_proxy(objects: Objects) -> None:
    """Print a notice if traffic to the object store goes through a proxy."""
    if objects.proxy:
        message = f"{objects.location} is reached through the environment's proxy {objects.proxy}"
        typer.echo(message, err=True)


def endpoint_from_environment() -> str:
    """Return the S3 endpoint from the standard AWS variables, and print a notice if set."""
    for variable in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"):
        if endpoint := os.environ.get(variable):
            typer.echo(f"the S3 service is {endpoint}, set by {variable}", err=True)
            return endpoint
    return ""
