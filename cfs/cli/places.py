"""Places for backups as people name them: a directory, or `s3://BUCKET/PREFIX`."""

from __future__ import annotations

import os
import re
from configparser import ConfigParser
from configparser import Error as ParseError
from pathlib import Path
from typing import Annotated

import typer

from cfs.fs.backup.directory import Directory
from cfs.fs.backup.port import Objects
from cfs.fs.node.configuration import ConfigurationError, S3Section
from cfs.fs.node.saved_text import read_secret

_FOREIGN = re.compile(r"[A-Za-z][\w.+-]*:")
"""What begins an address, or a place on another machine."""

Endpoint = Annotated[
    str, typer.Option("--s3-endpoint", help="Address of the S3 service; else that of AWS.")
]
Region = Annotated[str, typer.Option("--s3-region", help="Region of the bucket.")]
Credentials = Annotated[
    Path | None,
    typer.Option("--s3-credentials", help="As ~/.aws/credentials, which is taken otherwise."),
]


def open_place(
    place: str, endpoint: str = "", region: str = "", credentials: Path | None = None,
    section: S3Section | None = None,
) -> Objects:  # fmt: skip
    """Open a place; what is not given comes from the configuration's `[s3]`.

    Of the environment only an endpoint counts, where neither names one.
    """
    if not place.startswith("s3://"):
        if _FOREIGN.match(place) and not Path(place).exists():
            raise ConfigurationError(
                f"{place} is neither a directory nor s3://BUCKET/PREFIX; the address of an S3 "
                "service is given by --s3-endpoint"
            )
        return Directory(Path(place))
    from cfs.fs.backup.s3 import Account, Bucket  # noqa: PLC0415 - 5 MB that few commands need

    known = section or S3Section()
    bucket, _, prefix = place.removeprefix("s3://").partition("/")
    if not bucket:
        raise ConfigurationError(f"{place} names no bucket; write s3://BUCKET/PREFIX")
    file = credentials or Path(known.credentials or "~/.aws/credentials").expanduser()
    read = _credentials(file)
    account = Account(
        endpoint=endpoint or known.endpoint or _endpoint_around(), region=region or known.region,
        key_id=read["aws_access_key_id"], secret=read["aws_secret_access_key"],
        token=read.get("aws_session_token", ""),
    )  # fmt: skip
    return Bucket(bucket, prefix.strip("/"), account)


def _endpoint_around() -> str:
    """Give the endpoint that the environment names, as other tools take it, and say so."""
    for variable in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"):
        if found := os.environ.get(variable):
            typer.echo(f"the S3 service is {found}, as {variable} says", err=True)
            return found
    return ""


def _credentials(file: Path) -> dict[str, str]:
    parser = ConfigParser(interpolation=None, default_section="")
    wanted = (
        f"{file} holds no credentials: it needs a section [default] with aws_access_key_id and "
        "aws_secret_access_key; name another with --s3-credentials"
    )
    try:
        parser.read_string(read_secret(file.read_bytes()))
        found = dict(parser["default"])
    except (OSError, KeyError, ParseError):
        raise ConfigurationError(wanted) from None  # its text may be in the error
    if not {"aws_access_key_id", "aws_secret_access_key"} <= set(found):
        raise ConfigurationError(wanted)
    return found
