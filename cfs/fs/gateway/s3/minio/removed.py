"""Closes and deletes the copies of the buckets that MinIO has removed.

Every pass closes such a copy. Deleting it takes the bucket's name as well as `--delete`, because
an administrator may have removed the bucket from MinIO only to make room after its move.
"""

from __future__ import annotations

import errno
from collections.abc import Collection

from cfs.core.errors import CfsError, FsError, Refused
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.auth.namespace import Namespace
from cfs.fs.gateway.s3.minio.buckets import MARK, closed, opened
from cfs.fs.gateway.s3.minio.identities import Deployment
from cfs.fs.gateway.s3.minio.objects import Copier
from cfs.fs.gateway.s3.objects.buckets import Buckets, Listed
from cfs.fs.gateway.s3.objects.settings import write_settings
from cfs.fs.gateway.s3.objects.tree import GATEWAY


class RemovedBuckets:
    """The copies in the directory `root` of the buckets of one MinIO deployment."""

    def __init__(self, copier: Copier, deployment: Deployment, root: int) -> None:
        self._copier = copier
        self._files, self._source, self._tally = copier.files, copier.source, copier.tally
        self._deployment = deployment
        self._mark = deployment.id.encode()
        self._root = root

    async def close_all(self, present: Collection[str]) -> None:
        """Close and report the copies of removed buckets, given the names that MinIO lists."""
        for listed in await Buckets(self._files).all(Namespace(root=self._root)):
            try:
                if listed.name not in present and await self._close(listed):
                    self._tally.omit(
                        f"the removal of bucket {listed.name}; its copy is closed to users, and "
                        f"--delete --bucket {listed.name} deletes it"
                    )
            except CfsError as error:
                self._tally.fail(f"bucket {listed.name}: {error}")

    async def delete(self, name: str) -> None:
        """Delete the copy of a removed bucket, and report a failure to the tally."""
        try:
            found = await Buckets(self._files).all(Namespace(root=self._root), [name])
            bucket = await self._close(found[0]) if found else None
            if bucket is None:
                raise Refused("it is no copy of a bucket that MinIO has removed; check --bucket")
            await self._copier.empty_bucket(bucket)
            await self._remove_directory(bucket)
        except CfsError as error:
            self._tally.fail(f"bucket {name}: {error}")

    async def _close(self, listed: Listed) -> Admitted | None:
        """Close a directory and return it, if it is the copy of a removed bucket."""
        bucket = opened(listed.name, listed.attr, GATEWAY)
        if (
            await self._files.find_xattr(listed.ino, MARK) != self._mark
            or await self._copier.has_other_name(bucket)  # it was renamed or cloned in CFS
            or not await self._copier.ask(self._source.is_removed, listed.name)
        ):
            return None
        settings = closed(listed.name, self._deployment, self._copier)
        await write_settings(self._files, bucket, settings)
        return bucket

    async def _remove_directory(self, bucket: Admitted) -> None:
        try:
            await self._files.rmdir(
                self._root, bucket.name.encode(), ino=bucket.ino, if_unused=True
            )
        except FsError as error:
            if error.errno != errno.ENOTEMPTY:
                raise
            raise Refused(
                "its copy stays closed, because it has objects that are locked or were "
                "written in CFS, perhaps by an offline mount; move or delete them"
            ) from None
        finally:
            await self._files.sync_names()
