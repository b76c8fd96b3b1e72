"""Combines all policies that apply to a request, as AWS does within one account.

1. A Deny in any policy refuses the request.
2. The policy of the access key and each session policy must allow it, but add no right.
3. Then an Allow of the user's own policies, of those of its groups or of the bucket's suffices.

Each action of a request is judged on its own. `authorization` acts on the result, and adds ACLs and
file permissions. The identity comes first and needs no bucket, so its refusal reveals none.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from cfs.core.api import s3
from cfs.fs.client.bucket_settings import PREFIX
from cfs.fs.gateway.s3.auth import actions, identity_policy, policy
from cfs.fs.gateway.s3.auth.condition_keys import Values
from cfs.fs.gateway.s3.auth.namespace import Namespace
from cfs.fs.gateway.s3.auth.policy import Verdict
from cfs.fs.gateway.s3.auth.sessions import TemporaryKey
from cfs.fs.gateway.s3.auth.users import names_of
from cfs.fs.gateway.s3.objects.settings import BucketConfiguration
from cfs.fs.gateway.s3.protocol.errors import S3Error


class AccessRequest(NamedTuple):
    """The user, action and key of an S3 request, as input to authorization."""

    user: s3.Key | None
    """The requester's access key; None for an anonymous request."""
    key: bytes
    action: str
    """The S3 bucket policy action that the request needs.

    It is empty if each key in the request body is authorized later.
    """
    values: Values
    """Looks up the S3 request's value for a policy condition key."""
    writes: bool = False
    version: str = ""
    """The requested object version id, if any."""
    implied: tuple[str, ...] = ()
    """The bucket policy actions that an S3 request needs besides its main action."""
    expected_owner: str | None = None

    @property
    def main(self) -> str:
        """The main action, in the form for a version if the request names one."""
        return self._of_version(self.action)

    @property
    def needed(self) -> set[str]:
        """The actions that a policy must allow for this request.

        Tags come with the right to write an object.
        """
        implied = set(self.implied) - {"PutObjectTagging"}
        return {self._of_version(action) for action in (self.action, *implied)}

    @property
    def actions(self) -> set[str]:
        """All policy actions of an S3 request; a Deny on any of them refuses it."""
        plain = {self.action, *self.implied}
        return plain | {self._of_version(action) for action in plain}

    def _of_version(self, action: str) -> str:
        return actions.OF_VERSION.get(action, action) if self.version else action


class Permission(NamedTuple):
    """The policies that allow a request which none denies."""

    by_user: bool
    """Whether those of an S3 user do."""
    by_bucket: Verdict


class NotAllowed(S3Error):
    """No policy denies a request, but one that must allow it does not."""

    def __init__(self, message: str) -> None:
        super().__init__("AccessDenied", message)


def of_identity(name: str, access: Namespace, intent: AccessRequest) -> set[str]:
    """Apply the policies of a request's session, key and user. Raises AccessDenied.

    Returns the actions that the policies of an S3 user allow.
    """
    key = intent.user
    if key is None or not (key.s3_user or key.policy or isinstance(key, TemporaryKey)):
        return set()
    resource, asked = policy.resource_of(name, intent.key), sorted(intent.actions)
    allowed, refusal = set[str](), None
    for title, text in limits(key):
        lacking = intent.needed - _allowed(title, text, asked, resource, intent.values)
        if lacking and refusal is None:
            refusal = f"{title} does not allow {min(lacking)} on {resource}"
    for title, text in access.holder_of(key).documents.items() if key.s3_user else ():
        allowed |= _allowed(f"the policy {title}", text, asked, resource, intent.values)
    if refusal:
        raise NotAllowed(refusal)
    return allowed


def require(name: str, access: Namespace, intent: AccessRequest) -> None:
    """Judge a request to which no bucket policy applies. Raises AccessDenied."""
    key, lacking = intent.user, intent.needed - of_identity(name, access, intent)
    if key is not None and key.s3_user and lacking:
        raise NotAllowed(unpermitted(key, min(lacking), policy.resource_of(name)))


def unpermitted(key: s3.Key, action: str, resource: str) -> str:
    """Return the message for a request of an S3 user that no policy allows."""
    return f"no policy allows user {key.user} {action} on {resource}; ask an administrator"


def of_bucket(
    name: str,
    settings: BucketConfiguration,
    access: Namespace,
    intent: AccessRequest,
    allowed: Collection[str],
) -> Permission:
    """Add a bucket's policy to the result of `of_identity`. Raises AccessDenied on a Deny."""
    if not (settings.policy if intent.user is None else policy.for_users(settings)):
        return Permission(bool(allowed) and intent.needed.issubset(allowed), Verdict.SILENT)
    verdicts = _verdicts(name, settings, access, intent)
    rest = [verdicts[action] for action in intent.needed if action not in allowed]
    by_user = intent.main in allowed and Verdict.SILENT not in rest
    return Permission(by_user, min([verdicts[intent.main], *rest]))


def limits(key: s3.Key) -> Iterator[tuple[str, str]]:
    """Yield the title and text of each policy that limits a key: its own and its session's."""
    if key.policy:
        yield f"the policy of key {key.access}", key.policy
    for text in key.session.policies if isinstance(key, TemporaryKey) else ():
        yield "the session policy", text


def _allowed(title: str, text: str, asked: list[str], resource: str, values: Values) -> set[str]:
    """Return the actions that an identity's policy allows. Raises AccessDenied on a Deny."""
    allowed = set()
    for action in asked:
        try:
            statements = identity_policy.statements_for(text, action)
        except S3Error as error:
            raise S3Error("AccessDenied", f"{title} is invalid ({error}); replace it") from None
        for statement in statements:
            if statement.reaches(resource, values):
                if not statement.allows:
                    raise S3Error("AccessDenied", f"{title} denies {action} on {resource}")
                allowed.add(action)
    return allowed


def _verdicts(
    name: str, settings: BucketConfiguration, access: Namespace, intent: AccessRequest
) -> dict[str, Verdict]:
    """Return the bucket policy's verdict on each action. Raises AccessDenied on a Deny.

    The policy of a renamed or copied directory names another bucket. Its intended denials are
    unknown, so every request is denied except those that read, replace or delete the policy.
    """
    text = settings.policy
    names = set() if intent.user is None else names_of(intent.user, access)
    try:
        verdicts = {
            action: policy.evaluate(text, name, intent.key, action, names, intent.values)
            for action in intent.actions
        }
    except S3Error as error:
        if intent.action in actions.ON_POLICY and intent.user is not None:
            return dict.fromkeys(intent.actions, Verdict.SILENT)
        message = (
            f"bucket {name} is blocked by an invalid policy ({error}); replace or delete the policy"
        )
        raise S3Error("AccessDenied", message) from None
    denied = sorted(action for action, verdict in verdicts.items() if verdict is Verdict.DENIED)
    if denied:
        message = f"the policy of bucket {name} denies {denied[0]}"
        if intent.action in actions.ON_POLICY:
            message += (
                "; to remove the policy, run as root on a mount: setfattr -x "
                f"{PREFIX.decode()}policy BUCKET"
            )
        raise S3Error("AccessDenied", message)
    if access.unreviewed:
        return dict.fromkeys(verdicts, Verdict.SILENT)
    if settings.block.restrict and policy.is_public(text, name):
        return {a: Verdict.SILENT if v is Verdict.EVERYBODY else v for a, v in verdicts.items()}
    return verdicts
