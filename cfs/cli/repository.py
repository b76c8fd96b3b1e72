"""Opens the repository that a `cfs backup` command names, with its keys and progress display."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from cfs.cli.backup_store import check_directory, read_account, report_proxy
from cfs.cli.output.meter import Meter
from cfs.core.api import backup as api
from cfs.core.api.methods import ROOT_BACKUP_KEYS, ROOT_BACKUP_REPORT
from cfs.core.errors import NotFound
from cfs.fs.backup import manifest, reconcile
from cfs.fs.backup.directory import LocalObjects
from cfs.fs.backup.manifest import Keyring, derive_key
from cfs.fs.backup.store import Objects, Store
from cfs.fs.bucket.port import Account, parse_url
from cfs.fs.display.escaping import stored_path
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.process import configuration_of
from cfs.fs.readiness.drill import open_admin
from cfs.fs.recovery.connection import cluster_of
from cfs.fs.root.cluster.keys.master import fingerprint
from cfs.fs.root.runtime.jobs.pace import Pace


@dataclass(frozen=True, slots=True)
class Repository:
    """A backup destination. A directory has no `account`."""

    target: api.Target
    objects: Objects
    account: Account | None

    @contextmanager
    def metered(self, kind: str, rate: int, *, as_json: bool, total: int = 0) -> Iterator[Store]:
        """Yield the repository with a rate limit and a progress display; call this within trio."""
        pace = Pace(lambda: rate, lambda: False)
        with Meter(kind, unit="bytes", total=total, as_json=as_json) as meter:

            async def spend(count: int) -> None:
                await pace.spend(count)
                meter.advance(count)

            yield Store(self.objects, spend)


def location_of(place: str) -> str:
    """Return the canonical spelling of a destination."""
    if place.startswith("s3://"):
        return "s3://" + "/".join(filter(None, parse_url(place)))
    check_directory(place)
    if not place:
        raise ConfigurationError("the destination is empty; give a directory or s3://BUCKET/PREFIX")
    path = os.path.realpath(place)
    if stored_path(path) != path:
        raise ConfigurationError(f"{stored_path(path)} is not valid UTF-8; rename the directory")
    return path


def open_repository(
    place: str,
    directory: Path | None,
    endpoint: str,
    region: str,
    credentials: Path | None,
    ca: Path | None,
) -> Repository:
    """Open a destination, taking omitted S3 options from the configuration in `directory`."""
    location = location_of(place)
    if not place.startswith("s3://"):
        if endpoint or region or credentials or ca:
            raise ConfigurationError(f"{place} is a directory: omit the --s3 options")
        # As it was typed, because resolving the path would hide whose links it leads through.
        return Repository(api.Target(location), LocalObjects(Path(place), location), None)
    from cfs.fs.bucket.client import S3Bucket  # noqa: PLC0415 - 5 MB that few commands need

    section = configuration_of(directory).s3 if directory else None
    account = read_account(endpoint, region, credentials, section, ca)
    bucket = S3Bucket(
        *parse_url(place),
        account,
        checksums=True,
        renew=lambda: read_account(account.endpoint, region, credentials, section, ca),
    )
    report_proxy(bucket)
    return Repository(api.Target(location, account.endpoint.rstrip("/")), bucket, account)


class Keys:
    """The source of a command's keys: a saved master key, or else the cluster."""

    def __init__(self, master_key: bytes | None, directory: Path | None) -> None:
        if master_key is None and directory is None:
            raise ConfigurationError(
                "backups are encrypted: give --master-key, or a cluster's --dir"
            )
        self._master_key = master_key
        self._directory = directory if master_key is None else None

    async def keyring(self) -> Keyring:
        """Return the keys of manifests."""
        return (await self.fetch(None))[0]

    async def fetch(self, target: api.Target | None) -> tuple[Keyring, api.Expected]:
        """Return the keys of manifests, and what the cluster knows about a destination."""
        if self._master_key is not None:
            return {fingerprint(self._master_key): derive_key(self._master_key)}, api.Expected()
        assert self._directory is not None
        async with open_admin(self._directory) as process:
            request = api.GetBackupKeys(target=target)
            reply = await cluster_of(process).call_root(ROOT_BACKUP_KEYS, request)
        return dict(reply.manifest_keys), reply.expected

    async def require_repository(
        self, store: Store, target: api.Target, expected: api.Expected
    ) -> None:
        """Raise NotFound, and tell the cluster, if a destination that had backups is empty."""
        try:
            await reconcile.require_repository(store, expected)
        except NotFound as error:
            await self.report(api.ReportBackup(target=target, error=str(error)))
            raise

    async def report(self, outcome: api.ReportBackup) -> None:
        """Report an outcome to the cluster, unless the command works without a cluster."""
        if self._directory is not None:
            async with open_admin(self._directory) as process:
                await cluster_of(process).call_root(ROOT_BACKUP_REPORT, outcome)


async def open_backup(store: Store, keys: Keys, number: int | None) -> manifest.Manifest:
    """Open a backup's manifest, by default the newest."""
    return await manifest.read(store, await manifest.select(store, number), await keys.keyring())
