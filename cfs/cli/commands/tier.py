"""`cfs tier`: moves cold data to an S3 bucket and back. These commands need an administrator."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Annotated, Any

import typer

from cfs.cli.aws_keys import Key, find_key
from cfs.cli.backup_store import (
    CaFile,
    Credentials,
    Endpoint,
    Region,
    endpoint_from_environment,
)
from cfs.cli.calls import call_admin
from cfs.cli.commands import jobs
from cfs.cli.commands.jobs import ADMIN, Detach, Directory, MaxRate
from cfs.cli.commands.scrub import path_inside
from cfs.cli.output.report import Events, Json, report
from cfs.cli.output.tier import describe
from cfs.cli.output.totals import size
from cfs.core.api import admin
from cfs.core.api.tier import REMOVE_JOB, BucketCredentials, Target, TierPolicy
from cfs.fs.bucket.port import parse_url
from cfs.fs.display.escaping import one_line
from cfs.fs.node.quantity import (
    ConfigurationError,
    optional_rate,
    parse_duration,
    parse_fraction,
)

app = typer.Typer(help="Move cold data to an S3 bucket, and back.", no_args_is_help=True)

CLAIM_S = 120.0
"""The timeout of commands that make a storage node test the bucket."""
AFTER_S_MAX = 100 * 365 * 86_400
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[\w+/=\s]+-----END CERTIFICATE-----")

Tree = Annotated[str, typer.Argument(help="A path on a mount, or from the CFS root.")]
After = Annotated[
    str, typer.Option(help="Evict data that was not read for this long: 30d (initially) or never.")
]
High = Annotated[str, typer.Option(help="Start evicting at this disk usage; initially 75%.")]
Low = Annotated[str, typer.Option(help="Stop evicting at this disk usage; initially 60%.")]
RecallReads = Annotated[
    int | None,
    typer.Option(
        min=0, max=1000, help="Recall after this many reads in a day; initially 3. 0: never."
    ),
]
TakeOver = Annotated[
    bool, typer.Option("--take-over", help="After a metadata restore, as cfs admin release.")
]
Metadata = Annotated[
    str,
    typer.Option(
        "--s3-metadata-endpoint",
        help="URL of the instance metadata service, to use the storage nodes' IAM role.",
    ),
]


@app.command()
def add(
    url: Annotated[str, typer.Argument(help="s3://BUCKET/PREFIX; the bucket must exist.")],
    *,
    after: After = "",
    high: High = "",
    low: Low = "",
    recall_reads: RecallReads = None,
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    authority: CaFile = None,
    metadata: Metadata = "",
    directory: Directory = ADMIN,
    as_json: Json = False,
) -> None:
    """Add a bucket as the cluster's tier.

    A storage node tests the bucket and claims the prefix for this cluster. The credentials are
    stored in the cluster, encrypted; the file is not read again.
    """
    parse_url(url)
    policy = TierPolicy(**_policy(after, high, low, recall_reads))
    endpoint = endpoint or endpoint_from_environment()
    if key := _key(credentials, metadata) or (None if metadata else find_key(None)):
        endpoint, region = endpoint or key.endpoint, region or key.region
        authority = authority or key.ca_file
    target = Target(url=url, **_access(endpoint, region, key, authority, metadata))
    call_admin(directory, admin.TierAdd(target=target, policy=policy), timeout_s=CLAIM_S)
    _report_change("added", directory, as_json=as_json)


@app.command("set")
def set_tier(
    *,
    after: After = "",
    high: High = "",
    low: Low = "",
    recall_reads: RecallReads = None,
    endpoint: Annotated[str, typer.Option("--s3-endpoint", help="New URL of the service.")] = "",
    region: Region = "",
    credentials: Annotated[
        Path | None,
        typer.Option("--s3-credentials", help="AWS credentials file with a new key, or env."),
    ] = None,
    authority: CaFile = None,
    metadata: Metadata = "",
    directory: Directory = ADMIN,
    take_over: TakeOver = False,
    as_json: Json = False,
) -> None:
    """Change the tier's policy or credentials.

    Settings that you omit are unchanged. New credentials and endpoints are tested first.
    """
    changes = _policy(after, high, low, recall_reads)
    changes |= _access(endpoint, region, _key(credentials, metadata), authority, metadata)
    if not (changes or take_over):
        raise ConfigurationError("there is nothing to set; see cfs tier set --help")
    call_admin(directory, admin.TierSet(take_over=take_over, **changes), timeout_s=CLAIM_S)
    _report_change("set", directory, as_json=as_json)


@app.command()
def status(*, directory: Directory = ADMIN, as_json: Json = False) -> None:
    """Show the tier's size, policy, pinned directories and problems."""
    reply = call_admin(directory, admin.TierStatus())
    typer.echo(json.dumps(admin.plain(reply), indent=2) if as_json else describe(reply))


@app.command()
def pin(
    path: Tree, *, detach: Detach = False, directory: Directory = ADMIN, as_json: Events = False
) -> None:
    """Keep a directory tree on the disks, and recall its data now."""
    job = call_admin(directory, admin.TierPin(path=path_inside(path))).id
    _follow(directory, job, f"pinned {one_line(path)}; recalled", detach=detach, as_json=as_json)


@app.command()
def unpin(path: Tree, *, directory: Directory = ADMIN, as_json: Json = False) -> None:
    """Allow a pinned directory tree to be evicted again."""
    call_admin(directory, admin.TierUnpin(path=path_inside(path)))
    report("unpinned", f"unpinned {one_line(path)}", as_json=as_json, path=path_inside(path))


@app.command()
def evict(
    path: Tree,
    *,
    rate: MaxRate = "",
    detach: Detach = False,
    directory: Directory = ADMIN,
    as_json: Events = False,
) -> None:
    """Move a file or directory tree to the bucket now.

    Whole segments move, with any other files' data in them. Pinned data stays.
    """
    request = admin.TierEvict(path=path_inside(path), rate=optional_rate(rate))
    _follow(directory, call_admin(directory, request).id, "evicted", detach=detach, as_json=as_json)


@app.command()
def recall(
    path: Tree,
    *,
    rate: MaxRate = "",
    detach: Detach = False,
    directory: Directory = ADMIN,
    as_json: Events = False,
) -> None:
    """Bring a file or directory tree back to the disks now."""
    request = admin.TierRecall(path=path_inside(path), rate=optional_rate(rate))
    _follow(
        directory, call_admin(directory, request).id, "recalled", detach=detach, as_json=as_json
    )


@app.command()
def remove(
    *,
    keep_objects: Annotated[
        bool, typer.Option("--keep-objects", help="Delete nothing from the bucket.")
    ] = False,
    rate: MaxRate = "",
    detach: Detach = False,
    directory: Directory = ADMIN,
    as_json: Events = False,
) -> None:
    """Recall all data, delete the tier's objects, and remove the tier.

    All storage nodes must be running. Cancelling the job while it recalls keeps the tier.
    """
    request = admin.JobStart(
        kind=REMOVE_JOB,
        spec={"keep_objects": keep_objects},
        rate=optional_rate(rate),
    )
    job = call_admin(directory, request).id
    _follow(directory, job, "removed the tier; recalled", detach=detach, as_json=as_json)


def _follow(directory: Path, number: int, verb: str, *, detach: bool, as_json: bool) -> None:
    def summary(job: admin.Job) -> str:
        pinned = job.result.get("pinned_segments")
        kept = f"; {pinned} pinned segments stay on the disks" if pinned else ""
        return f"{verb} {size(job.result['bytes'])}{kept}"

    jobs.show_started(directory, number, as_json=as_json, detach=detach, summary=summary)


def _report_change(event: str, directory: Path, *, as_json: bool) -> None:
    reply = call_admin(directory, admin.TierStatus())
    report(event, describe(reply), as_json=as_json, **admin.plain(reply))


def _policy(after: str, high: str, low: str, recall_reads: int | None) -> dict[str, Any]:
    values = {} if recall_reads is None else {"recall_reads": recall_reads}
    if after:
        values["after_s"] = 0 if after == "never" else parse_duration(after)
        if after != "never" and not 0 < values["after_s"] <= AFTER_S_MAX:
            raise ConfigurationError(f"'{after}' is out of range; write 1s to 100 years, or never")
    for name, text in (("high_percent", high), ("low_percent", low)):
        if text:
            percent = round(100 * parse_fraction(text), 6)
            if percent != int(percent):
                raise ConfigurationError(f"'{text}' is not a whole percentage; write 75%")
            values[name] = int(percent)
    return values


def _key(credentials: Path | None, metadata: str) -> Key | None:
    if credentials and metadata:
        raise ConfigurationError("--s3-credentials and --s3-metadata-endpoint conflict; use one")
    return find_key(credentials) if credentials else None


def _access(
    endpoint: str, region: str, key: Key | None, authority: Path | None, metadata: str
) -> dict[str, Any]:
    values: dict[str, Any] = {"endpoint": endpoint, "region": region}
    if metadata:
        values["credentials"] = BucketCredentials(metadata_endpoint=metadata)
    elif key:
        values["credentials"] = BucketCredentials(
            key_id=key.key_id, secret=key.secret, token=key.token
        )
    if authority:
        values["ca_certificate"] = b"\n".join(_CERTIFICATE.findall(authority.read_bytes())).decode()
        if not values["ca_certificate"]:
            raise ConfigurationError(f"{authority} holds no certificate; name a PEM file")
    return {name: value for name, value in values.items() if value}
