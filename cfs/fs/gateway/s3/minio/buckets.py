"""Creates the buckets of a MinIO in CFS, and gives them its settings and objects.

As in MinIO, all objects of a bucket have one owner and no ACLs, so only policies give access.

    user.s3.imported   an attribute of the bucket's directory: the id of the MinIO deployment
    user.s3.created    when MinIO created the bucket, in decimal Unix milliseconds; not in 1.2.0

A pass replaces the settings, so it takes over only a directory that has this mark, or is empty and
belongs to root or the owner. A bucket with another creation time is another bucket, whose policy
must not open the earlier objects.
"""

from __future__ import annotations

import errno
import json
import stat
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from cfs.core import levels
from cfs.core.api.meta import Attr
from cfs.core.api.methods import ROOT_RULES
from cfs.core.api.notifications import GetRules
from cfs.core.errors import CfsError, Refused, suppress_errno
from cfs.core.ids import ROOT_GROUP
from cfs.fs.client.bucket_settings import PREFIX
from cfs.fs.gateway.s3.api.lifecycle import read_rule
from cfs.fs.gateway.s3.api.lock_operations import read_configuration
from cfs.fs.gateway.s3.auth import grants, policy
from cfs.fs.gateway.s3.auth.admitted import ENFORCED, Admitted
from cfs.fs.gateway.s3.auth.namespace import Namespace
from cfs.fs.gateway.s3.minio.identities import Deployment
from cfs.fs.gateway.s3.minio.objects import Copier
from cfs.fs.gateway.s3.minio.policies import (
    bucket_policy,
    is_generated,
    is_same,
    names_imported_keys,
)
from cfs.fs.gateway.s3.minio.source import Rejected
from cfs.fs.gateway.s3.objects.buckets import Buckets, Listed, is_bucket_name
from cfs.fs.gateway.s3.objects.settings import (
    BucketConfiguration,
    ExpiryRule,
    check_size,
    read_settings,
    write_settings,
)
from cfs.fs.gateway.s3.objects.tree import GATEWAY, Principal, busy
from cfs.fs.gateway.s3.protocol.documents import Tree, parse
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.shapes import SHAPES, Shape
from cfs.fs.gateway.s3.protocol.tagging import BUCKET_TAGS_MAX, read_tags

MARK = b"user.s3.imported"
CREATED = b"user.s3.created"
SKEW_MS = 15 * 60_000
"""The most by which MinIO's clock can differ from ours while it accepts our signatures."""
_PRIVATE = {grants.XATTR, PREFIX + b"ownership"}
"""The attributes with which a directory is open to the policies of users."""
_NARROWING = {"Filter", "Prefix"}
"""The elements of a lifecycle rule that must be understood whole, or it would delete too much."""


class BucketImport:
    """Imports buckets into the directory `root`, for one owner."""

    def __init__(
        self,
        copier: Copier,
        deployment: Deployment,
        root: int,
        owner: Principal,
    ) -> None:
        self._copier = copier
        self._files, self._source, self._tally = copier.files, copier.source, copier.tally
        self._deployment = deployment
        self._root = root
        self._owner = owner

    async def run(self, name: str) -> None:
        """Bring a bucket up to date, and report a failure to the tally."""
        try:
            bucket = await self._directory(name)
            rights = await self._policy(name)  # before the time, which shows whose it is
            if (created_ms := await self._successor(bucket)) is not None:
                await self._replace(bucket, created_ms)
            await self._write(bucket, {"ownership": ENFORCED, **rights})
            await self._write(bucket, await self._settings(name))
            await self._compare_count(name, await self._copier.copy_bucket(bucket))
            # Last, since a rule may act on a version whose newer or older ones are still missing.
            await self._write(bucket, {"expiry": await self._expiry(name)})
            await self._report_others(name)
        except CfsError as error:
            self._tally.fail(f"bucket {name}: {error}")
        else:
            self._tally.counts.buckets += 1

    async def close_predecessors(self, names: Collection[str]) -> None:
        """Close the copies of those buckets that MinIO has made again. Raises CfsError."""
        for listed in await self._present():
            if listed.name in names and await self._mark_of(listed) == self._deployment.id.encode():
                await self._successor(opened(listed.name, listed.attr, GATEWAY))

    async def run_policy(self, name: str) -> None:
        """Convert only the policy of an imported bucket, which may be in use by now."""
        try:
            for listed in await self._present([name]):
                if await self._mark_of(listed) == self._deployment.id.encode():
                    bucket, rights = await self._directory(name), await self._policy(name)
                    if await self._successor(bucket) is not None:
                        raise _made_again()
                    await self._convert(bucket, rights)
                    self._tally.counts.buckets += 1
        except CfsError as error:
            self._tally.fail(f"bucket {name}: {error}")

    async def _convert(self, bucket: Admitted, rights: Mapping[str, Any]) -> None:
        """Replace a policy that an import below level 13 has written, and open nothing."""
        present, name = (await read_settings(self._files, bucket.ino)).policy, bucket.name
        if is_same(present, rights["policy"]) and not is_generated(present):
            return
        if is_generated(present):
            await self._write(bucket, rights)
            self._tally.report("changed", f"bucket {name} has the policy that it has in MinIO")
        elif names_imported_keys(present):  # `mc anonymous set private` has left parts of it open
            await self._write(bucket, {"author": None, "policy": ""})
            self._tally.report(
                "changed",
                f"bucket {name} has no policy now, because its imported one was edited in CFS; if "
                f"it needs one, take the statements from this: {present}",
            )
        else:
            self._tally.omit(f"the policy of bucket {name}: it differs in CFS, and stays as it is")

    async def report_strangers(self) -> None:
        """Name the owner's other private buckets, if the imported policies apply to them."""
        for listed in await self._present() if self._copier.has_users else ():
            is_copy = await self._mark_of(listed) == self._deployment.id.encode()
            if is_copy or listed.attr.uid != self._owner.uid:
                continue
            name = self._deployment.policy_for(listed.name)
            if name and _PRIVATE.intersection(await self._files.listxattr(listed.ino)):
                self._tally.report(
                    "note",
                    f"policy {name} also applies to bucket {listed.name}, which has the owner of "
                    "the imported ones; to prevent that, give the bucket to another user",
                )

    async def has_other_deployments(self) -> bool:
        """Return whether another MinIO has been imported into the same directory."""
        marks = {await self._mark_of(listed) for listed in await self._present()}
        return bool(marks - {None, self._deployment.id.encode()})

    async def _present(self, names: Collection[str] = ()) -> list[Listed]:
        return await Buckets(self._files).all(Namespace(root=self._root), names)

    async def _mark_of(self, listed: Listed) -> bytes | None:
        return await self._files.find_xattr(listed.ino, MARK)

    async def _directory(self, name: str) -> Admitted:
        files, owner, mark = self._files, self._owner, self._deployment.id.encode()
        if not is_bucket_name(name):
            raise Refused("this name is reserved in CFS")
        made = None
        with suppress_errno(errno.EEXIST):
            made = await files.mkdir(self._root, name.encode(), 0o700, uid=owner.uid, gid=owner.gid)
        attr = await files.lookup(self._root, name.encode())
        if await files.find_xattr(attr.ino, MARK) != mark:
            if made is None or made.ino != attr.ino:
                await self._vacate(name, attr)
            attr = await files.setattr(attr.ino, uid=owner.uid, gid=owner.gid)
            if not await grants.apply(files, attr, grants.PRIVATE, None):
                raise busy()
            with suppress_errno(errno.ENODATA):  # that of another deployment
                await files.removexattr(attr.ino, CREATED)
            await files.setxattr(attr.ino, MARK, mark)
        elif attr.uid != owner.uid:
            raise Refused(f"it belongs to user {attr.uid}; repeat the first pass's --user")
        return opened(name, await files.getattr(attr.ino), owner)

    async def _vacate(self, name: str, attr: Attr) -> None:
        """Rid an existing directory of its S3 settings. Raises Refused if it is in use."""
        advice = "rename it, or import into a --volume"
        if attr.size or not stat.S_ISDIR(attr.mode):
            raise Refused(
                "CFS has other files under this name; rename them, or import into a --volume"
            )
        if attr.uid not in {0, self._owner.uid}:
            raise Refused(f"CFS has a directory of user {attr.uid} under this name; {advice}")
        client = self._files.client
        if client.router.level() >= levels.NOTIFICATIONS:
            request = GetRules(tree=attr.ino)
            rules = await client.router.call(
                ROOT_GROUP, ROOT_RULES, request, deadline=client.deadline()
            )
            if rules.buckets:
                raise Refused(f"CFS has a bucket with notification rules under this name; {advice}")
        await self._write(opened(name, attr, GATEWAY), {"lock": None, "versioning": "", "cors": []})

    async def _successor(self, bucket: Admitted) -> int | None:
        """If MinIO has made a bucket again, close its copy and return the new creation time."""
        created_ms = (await self._copier.ask(self._source.creation_times)).get(bucket.name)
        if created_ms is None:
            raise Refused("MinIO has just removed it; repeat the command")
        recorded = await self._files.find_xattr(bucket.ino, CREATED)
        if recorded is None and created_ms < bucket.attr.btime_ns // 1_000_000 + SKEW_MS:
            await self._files.setxattr(bucket.ino, CREATED, b"%d" % created_ms)
        elif recorded != b"%d" % created_ms:
            await self._write(bucket, closed(bucket.name, self._deployment, self._copier))
            return created_ms
        return None

    async def _replace(self, bucket: Admitted, created_ms: int) -> None:
        """Rid a closed copy of an earlier bucket's objects and settings. Raises Refused."""
        if bucket.attr.size and not self._copier.delete:
            raise _made_again()
        failures = self._tally.counts.failures
        await self._write(
            bucket, {"lock": None, "versioning": ""} | await self._settings(bucket.name)
        )
        await self._copier.copy_bucket(bucket)
        if self._tally.counts.failures > failures:
            raise Refused(
                "MinIO has made it again; its copy is closed to users until those keys are gone"
            )
        await self._files.setxattr(bucket.ino, CREATED, b"%d" % created_ms)

    async def _write(self, bucket: Admitted, settings: Mapping[str, Any]) -> None:
        await write_settings(self._files, bucket, settings)

    async def _document(self, name: str, subresource: str) -> bytes:
        return await self._copier.ask(self._source.setting, name, subresource)

    async def _policy(self, name: str) -> dict[str, Any]:
        document = (await self._document(name, "policy")).decode(errors="replace")
        try:
            text, anonymous_only = bucket_policy(name, document, self._tally.omit)
            check_size(json.dumps(text).encode())
        except (S3Error, ValueError) as error:
            self._tally.fail(f"bucket {name}: its policy is left out, because {error}")
            return {"author": None, "policy": ""}
        if anonymous_only and not self._copier.has_users:  # older gateways would apply it to keys
            self._tally.omit(
                f"the policy of bucket {name}, which has a Deny or names users; run cfs admin "
                "upgrade finish, and repeat the command"
            )
            text = ""
        author = policy.signed(text, self._owner.uid, anonymous_only=anonymous_only)
        return {"author": author if text else None, "policy": text}

    async def _settings(self, name: str) -> dict[str, Any]:
        settings: dict[str, Any] = {"tags": {}}
        if document := await self._document(name, "versioning"):
            versioning = parse(document, "VersioningConfiguration", strict=False)
            if status := versioning.get("Status", ""):
                settings["versioning"] = status
            if versioning.all("ExcludedPrefixes") or versioning.flag("ExcludeFolders"):
                self._tally.omit(f"bucket {name}: the exclusions from versioning")
        if document := await self._document(name, "object-lock"):
            settings["lock"] = read_configuration(parse(document, "ObjectLockConfiguration"))
        if document := await self._document(name, "tagging"):
            settings["tags"] = read_tags(document, BUCKET_TAGS_MAX)
        return settings

    async def _expiry(self, name: str) -> list[ExpiryRule]:
        document = await self._document(name, "lifecycle")
        if not document:
            return []
        rules, shape = [], SHAPES["LifecycleConfiguration"]["Rule"][1]
        for rule in parse(document, "LifecycleConfiguration", strict=False).all("Rule"):
            where = f"bucket {name}: lifecycle rule {rule.get('ID', '')}"
            unknown = _unknown(rule, shape)
            if any(path.partition("/")[0] in _NARROWING for path in unknown):
                self._tally.omit(f"{where} ({', '.join(unknown)})")
                continue
            try:
                rules.append(read_rule(rule))
            except S3Error as error:
                self._tally.omit(f"{where} ({', '.join(unknown) or error})")
            else:
                if unknown:
                    self._tally.omit(f"{where}: only its {', '.join(unknown)}")
        return rules

    async def _compare_count(self, name: str, found: int) -> None:
        """Fail if MinIO's scanner has seen more keys than the listing and the search."""
        try:
            usage = json.loads(await self._copier.ask(self._source.admin, "datausageinfo"))
            counted = (usage.get("bucketsUsageInfo") or {}).get(name, {}).get("objectsCount", 0)
        except (Rejected, ValueError) as error:
            self._tally.omit(f"any objects that MinIO does not list; their count failed: {error}")
            return
        if counted > found:
            self._tally.fail(
                f"bucket {name}: MinIO lists {found} keys, but counted {counted}. Either its count "
                "lags behind deletions, or its listing is incomplete; repeat the command later"
            )

    async def _report_others(self, name: str) -> None:
        omit = self._tally.omit
        notification = await self._document(name, "notification")
        if notification and parse(notification, "NotificationConfiguration", strict=False).all():
            omit(f"bucket {name}: its event notifications")
        if await self._document(name, "replication"):
            omit(f"bucket {name}: its replication rules; see docs/sites.md")
        with suppress(Rejected):
            quota = await self._copier.ask(
                lambda: self._source.admin("get-bucket-quota", bucket=name)
            )
            if size := max(json.loads(quota).get(field) or 0 for field in ("size", "quota")):
                omit(f"bucket {name}: its quota of {size} bytes; see cfs quota set")


def closed(name: str, deployment: Deployment, copier: Copier) -> dict[str, Any]:
    """Return the settings of a copy that only root can use, and that no rule empties.

    The policies of users name buckets, and so would open the copy to those of a later namesake.
    """
    if not copier.has_users:  # older gateways cannot read the condition
        return {"author": None, "policy": "", "expiry": []}
    roots = {deployment.keys[0].user, "root"} - {user.name for user in deployment.users}
    denial = {
        "Effect": "Deny",
        "Principal": "*",
        "Action": "s3:*",
        "Resource": [policy.resource_of(name), policy.resource_of(name, b"*")],
        "Condition": {"StringNotEquals": {"aws:username": sorted(roots)}},
    }
    return {"author": None, "policy": json.dumps({"Statement": [denial]}), "expiry": []}


def opened(name: str, directory: Attr, principal: Principal) -> Admitted:
    """Return an imported bucket as the import works in it, without a default retention."""
    settings = BucketConfiguration(ownership=ENFORCED)
    return Admitted(
        name,
        directory.ino,
        principal,
        attr=directory,
        settings=settings,
        private=True,
        legacy=False,
    )


def _made_again() -> Refused:
    return Refused(
        "MinIO has removed it and made it again; its copy is closed to users, and a pass with "
        "--delete replaces the earlier objects"
    )


def _unknown(element: Tree, shape: Shape) -> list[str]:
    """Return the paths of the elements that CFS does not apply."""
    return [
        path
        for child in element.all()
        for path in (
            [f"{child.name}/{inner}" for inner in _unknown(child, shape[child.name][1])]
            if child.name in shape
            else [child.name]
        )
    ]
