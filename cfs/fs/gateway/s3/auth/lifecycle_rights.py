"""Refuses a lifecycle rule unless the policies let its author delete everything below its prefix.

A rule runs without a request, often with the credentials of the bucket's owner, so only file
permissions limit it then (`objects.expiry`). The policies therefore apply when the rule is set.

A prefix stands for any number of keys. `evaluation` judges samples of them: keys that only a
wildcard matches, and one key for each pattern that a statement denies or leaves out.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial

import trio
from msgspec.structs import replace

from cfs.fs.gateway.s3.auth import evaluation, identity_policy, policy
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.auth.condition_keys import Deferred, value_of
from cfs.fs.gateway.s3.auth.evaluation import AccessRequest
from cfs.fs.gateway.s3.auth.policy import Statement, Verdict
from cfs.fs.gateway.s3.auth.policy_conditions import is_like
from cfs.fs.gateway.s3.auth.policy_variables import fill
from cfs.fs.gateway.s3.objects.settings import ExpiryRule
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import S3Request

SAMPLES_MAX = 10_000
"""The most keys that are judged for one request, which limits its CPU time."""
_ID_CONDITION = "s3:versionid"
_ANY = "*"
"""Stands for any text in a sample: in a key, only a wildcard matches it."""
_LONG = _ANY * 1024
"""The rest of a key that no row of `?` covers."""


async def check_rules(request: S3Request, bucket: Admitted, rules: Iterable[ExpiryRule]) -> None:
    """Check the rules that a request is about to store. Raises AccessDenied, InvalidRequest."""
    author = _Author(request, bucket)
    deletions = {deletion: rule.id for rule in rules for deletion in _deletions(rule)}
    count = 0
    for deletion, rule_id in deletions.items():
        for intent in author.samples(*deletion):
            await trio.lowlevel.checkpoint()
            if (count := count + 1) > SAMPLES_MAX:
                raise S3Error(
                    "InvalidRequest",
                    "the rules and policies have too many combinations to check; use fewer rules",
                )
            try:
                author.require(intent)
            except S3Error as error:
                message = f"lifecycle rule {rule_id} would delete what you may not delete: {error}"
                raise S3Error("AccessDenied", message.replace(_LONG, _ANY)) from None


def _deletions(rule: ExpiryRule) -> Iterator[tuple[str, str, str]]:
    """Yield the prefix, action and version id of each kind of deletion that a rule makes."""
    if not rule.enabled:
        return
    if rule.days or rule.date_ms:
        yield rule.prefix, "DeleteObject", ""
    if rule.versions_days or rule.markers:
        yield rule.prefix, "DeleteObject", _ANY
    if rule.uploads_days:
        yield rule.prefix, "AbortMultipartUpload", ""


class _Author:
    """Judges deletions as if the sender of a lifecycle configuration requested them now."""

    def __init__(self, request: S3Request, bucket: Admitted) -> None:
        self._request = request
        self._bucket = bucket
        self._settings = bucket.settings
        if self._controls_policy():
            self._settings = replace(bucket.settings, policy="")

    def samples(self, prefix: str, action: str, any_version: str) -> Iterator[AccessRequest]:
        """Yield deletions below a prefix, of which one is refused if any deletion there is."""
        general = self._intent(prefix + _LONG, action, any_version)
        yield general
        start = policy.resource_of(self._bucket.name) + "/" + prefix
        for statement in self._statements(general.actions):
            versions = [any_version]
            for condition in statement.conditions:
                if any_version and condition.key == _ID_CONDITION:
                    versions += condition.operands
            if statement.allows != statement.not_resources:  # any refusal is outside its patterns
                rests = [] if statement.allows else [_LONG]
            else:
                rests = list(self._rests(start, statement, general))
            for rest in rests:
                yield from (self._intent(prefix + rest, action, version) for version in versions)

    def require(self, intent: AccessRequest) -> None:
        """Raise AccessDenied unless the policies allow a deletion with the rule's credentials."""
        bucket, access, key = self._bucket, self._request.access, intent.user
        allowed = evaluation.of_identity(bucket.name, access, intent)
        if key and allowed:
            user = access.holder_of(key).user
            if bucket.is_closed_to(user) or (bucket.by_policy and not bucket.is_open_to(user)):
                allowed = set()
        permission = evaluation.of_bucket(bucket.name, self._settings, access, intent, allowed)
        # An Allow for everybody lends credentials only within limits that a rule does not keep.
        borrows = bucket.delegated or bucket.by_policy
        least = Verdict.NAMED if borrows else Verdict.EVERYBODY
        if not (self._is_owner() or permission.by_user or permission.by_bucket >= least):
            resource = policy.resource_of(bucket.name, intent.key)
            raise S3Error("AccessDenied", f"no policy allows you {intent.main} on {resource}")

    def _is_owner(self) -> bool:
        """Return whether a local user acts with its own credentials, and so needs no Allow."""
        key = self._request.user
        return key is not None and not key.s3_user and key.uid == self._bucket.principal.uid

    def _controls_policy(self) -> bool:
        """Return whether the author is the bucket's owner or root, and may delete its policy."""
        key = self._request.user
        if key is None or key.grants or not self._is_owner():
            return False
        try:
            self.require(self._intent("", "DeleteBucketPolicy", ""))
        except S3Error:
            return False
        return True

    def _rests(self, start: str, statement: Statement, intent: AccessRequest) -> Iterator[str]:
        """Yield for each of a statement's patterns a text that makes `start` match it, if any."""
        user = None if intent.user is None else intent.user.user
        for resource in statement.resources:
            head, star, tail = (fill(resource, user) or "").partition("*")
            rest = head[len(start) :] + star + tail
            if is_like(start + rest, resource, intent.values):
                yield rest

    def _statements(self, actions: set[str]) -> Iterator[Statement]:
        key, access = self._request.user, self._request.access
        texts = [text for _, text in evaluation.limits(key)] if key else []
        texts += access.holder_of(key).documents.values() if key and key.s3_user else ()
        for text in texts:
            for action in sorted(actions):
                yield from identity_policy.statements_for(text, action)
        if self._settings.policy:
            for statement in policy.parse_policy(self._settings.policy, self._bucket.name):
                if any(map(statement.covers, actions)):
                    yield statement

    def _intent(self, key: str, action: str, version: str) -> AccessRequest:
        values = partial(self._value, version)
        return AccessRequest(self._request.user, key.encode(), action, values, True, version)

    def _value(self, version: str, name: str) -> str | Deferred | None:
        return (version or None) if name == _ID_CONDITION else value_of(self._request, name)
