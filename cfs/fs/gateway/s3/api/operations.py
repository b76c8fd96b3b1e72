"""The table of operations: by method, by what a request is about, and by the word of its query.

Each row has the operation's name, what bucket policies call it, and who carries it out. What has no
row answers `NotImplemented` by its name.

S3 adds operations by adding a word without a value to the query: `DELETE /b/k?annotation`. So a
request that changes something and has such a word that is not known here is refused. Passed over,
the word would leave a request to delete the object.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Container, Mapping
from typing import NamedTuple

from cfs.fs.gateway.s3.api.acl_operations import AccessLists
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.api.fixed import WORDS as FIXED
from cfs.fs.gateway.s3.api.fixed import FixedAnswers
from cfs.fs.gateway.s3.api.form_operations import FormOperations
from cfs.fs.gateway.s3.api.lock_operations import LockOperations
from cfs.fs.gateway.s3.api.object_operations import ObjectOperations
from cfs.fs.gateway.s3.api.removal_operations import RemovalOperations
from cfs.fs.gateway.s3.api.settings_operations import SettingsOperations
from cfs.fs.gateway.s3.api.sharing_operations import SharingOperations
from cfs.fs.gateway.s3.api.upload_operations import UploadOperations
from cfs.fs.gateway.s3.api.version_operations import VersionOperations
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import Ask
from cfs.net.http.message import Response

Run = Callable[[Ask], Awaitable[Response]]
_Row = tuple[str, str, str, str, str, Run]
"""Method, level, word of the query, name, action if it differs from the name, handler."""
_VERBS = {"GET": "Get", "HEAD": "Head", "PUT": "Put", "POST": "Post", "DELETE": "Delete"}
COPIES = {"CopyObject", "UploadPartCopy"}
WORDS = {
    "uploadId": "Upload", "accelerate": "AccelerateConfiguration", "acl": "Acl",
    "analytics": "AnalyticsConfiguration", "attributes": "Attributes", "cors": "Cors",
    "delete": "s", "encryption": "Encryption",
    "intelligent-tiering": "IntelligentTieringConfiguration",
    "inventory": "InventoryConfiguration", "legal-hold": "LegalHold",
    "lifecycle": "LifecycleConfiguration", "list-type": "", "location": "Location",
    "logging": "Logging", "metrics": "MetricsConfiguration",
    "notification": "NotificationConfiguration", "object-lock": "LockConfiguration",
    "ownershipControls": "OwnershipControls", "policy": "Policy", "policyStatus": "PolicyStatus",
    "publicAccessBlock": "PublicAccessBlock", "replication": "Replication",
    "requestPayment": "RequestPayment", "restore": "Restore", "retention": "Retention",
    "select": "Content", "tagging": "Tagging", "torrent": "Torrent", "uploads": "Uploads",
    "versioning": "Versioning", "versions": "Versions", "website": "Website",
}  # fmt: skip
"""Words of a query that name an operation, and what they add to its name."""
_NAMES = {
    ("GET", "bucket", "abac"): "GetBucketAbac",
    ("PUT", "bucket", "abac"): "PutBucketAbac",
    ("GET", "bucket", "default-storage-class"): "GetBucketDefaultStorageClass",
    ("PUT", "bucket", "default-storage-class"): "PutBucketDefaultStorageClass",
    ("GET", "bucket", "session"): "CreateSession",
    ("GET", "object", "annotation"): "GetObjectAnnotation",
    ("PUT", "object", "annotation"): "PutObjectAnnotation",
    ("DELETE", "object", "annotation"): "DeleteObjectAnnotation",
    ("PUT", "object", "encryption"): "UpdateObjectEncryption",
    ("GET", "object", "part"): "GetPart",
    ("PUT", "object", "renameObject"): "RenameObject",
    ("POST", "object", "restore"): "RestoreObject",
    ("POST", "object", "select"): "SelectObjectContent",
    **{
        (method, "bucket", word): f"{verb}BucketMetadata{kind}Configuration"
        for method, verb in (("POST", "Create"), ("GET", "Get"), ("DELETE", "Delete"))
        for word, kind in (("metadataConfiguration", ""), ("metadataTable", "Table"))
    },
    **{
        ("PUT", "bucket", f"metadata{kind}"): f"UpdateBucketMetadata{kind}Configuration"
        for kind in ("AnnotationTable", "InventoryTable", "JournalTable")
    },
}
"""Operations that are not there, and whose names do not follow from `WORDS`."""
_LISTS = {
    "analytics": "id", "annotation": "annotationName", "intelligent-tiering": "id",
    "inventory": "id", "metrics": "id",
}  # fmt: skip
"""A GET with one of these words lists them all, unless this parameter names one."""
_NEW_WORD = re.compile(r"(?!x-|content-|response-|versionId$)[a-z][A-Za-z-]{0,63}")
"""What may name an operation; the others are headers in a query, and parameters left empty."""


class Operation(NamedTuple):
    """A row."""

    name: str
    action: str
    """In policies, behind `s3:`."""
    run: Run


def table_of(
    buckets: BucketOperations, settings: SettingsOperations, objects: ObjectOperations,
    uploads: UploadOperations, fixed: FixedAnswers, versions: VersionOperations,
    forms: FormOperations, lists: AccessLists, removals: RemovalOperations,
    sharing: SharingOperations, locks: LockOperations,
) -> Mapping[tuple[str, str, str], Operation]:  # fmt: skip
    """Give the table."""
    rows: list[_Row] = [
        ("GET", "service", "", "ListBuckets", "ListAllMyBuckets", buckets.list_buckets),
        ("GET", "bucket", "", "ListObjects", "ListBucket", buckets.list_objects),
        ("GET", "bucket", "list-type", "ListObjectsV2", "ListBucket", buckets.list_objects_2),
        ("HEAD", "bucket", "", "HeadBucket", "ListBucket", buckets.head),
        ("PUT", "bucket", "", "CreateBucket", "", buckets.create),
        ("DELETE", "bucket", "", "DeleteBucket", "", uploads.remove_bucket),
        ("GET", "bucket", "location", "GetBucketLocation", "", buckets.location),
        ("GET", "bucket", "tagging", "GetBucketTagging", "", settings.get_tags),
        ("PUT", "bucket", "tagging", "PutBucketTagging", "", settings.put_tags),
        ("DELETE", "bucket", "tagging", "DeleteBucketTagging", "PutBucketTagging",
         settings.remove_tags),
        ("GET", "bucket", "cors", "GetBucketCors", "GetBucketCORS", settings.get_cors),
        ("PUT", "bucket", "cors", "PutBucketCors", "PutBucketCORS", settings.put_cors),
        ("DELETE", "bucket", "cors", "DeleteBucketCors", "PutBucketCORS", settings.remove_cors),
        ("GET", "bucket", "lifecycle", "GetBucketLifecycleConfiguration",
         "GetLifecycleConfiguration", settings.get_expiry),
        ("PUT", "bucket", "lifecycle", "PutBucketLifecycleConfiguration",
         "PutLifecycleConfiguration", settings.put_expiry),
        ("DELETE", "bucket", "lifecycle", "DeleteBucketLifecycle", "PutLifecycleConfiguration",
         settings.remove_expiry),
        ("GET", "object", "", "GetObject", "", objects.get),
        ("HEAD", "object", "", "HeadObject", "GetObject", objects.get),
        ("GET", "object", "attributes", "GetObjectAttributes", "", objects.attributes),
        ("PUT", "object", "", "PutObject", "", objects.put),
        ("PUT", "object", "+copy", "CopyObject", "PutObject", objects.copy),
        ("DELETE", "object", "", "DeleteObject", "", removals.remove),
        ("POST", "bucket", "delete", "DeleteObjects", "DeleteObject", removals.remove_many),
        ("GET", "object", "tagging", "GetObjectTagging", "", objects.get_tags),
        ("PUT", "object", "tagging", "PutObjectTagging", "", objects.put_tags),
        ("DELETE", "object", "tagging", "DeleteObjectTagging", "", objects.remove_tags),
        ("POST", "object", "uploads", "CreateMultipartUpload", "PutObject", uploads.begin),
        ("PUT", "object", "uploadId", "UploadPart", "PutObject", uploads.put_part),
        ("PUT", "object", "uploadId+copy", "UploadPartCopy", "PutObject", uploads.copy_part),
        ("POST", "object", "uploadId", "CompleteMultipartUpload", "PutObject", uploads.complete),
        ("DELETE", "object", "uploadId", "AbortMultipartUpload", "", uploads.abort),
        ("GET", "object", "uploadId", "ListParts", "ListMultipartUploadParts", uploads.list_parts),
        ("POST", "bucket", "", "PostObject", "PutObject", forms.post),
        ("GET", "bucket", "uploads", "ListMultipartUploads", "ListBucketMultipartUploads",
         uploads.list_uploads),
        ("GET", "bucket", "versioning", "GetBucketVersioning", "", settings.get_versioning),
        ("PUT", "bucket", "versioning", "PutBucketVersioning", "", settings.put_versioning),
        ("GET", "bucket", "versions", "ListObjectVersions", "ListBucketVersions",
         versions.list_versions),
        *_protection_rows(sharing, lists, locks),
        *(("GET", "bucket", word, *names, fixed.get) for word, names in FIXED.items()),
    ]  # fmt: skip
    return {row[:3]: Operation(row[3], row[4] or row[3], row[5]) for row in rows}


def _protection_rows(
    sharing: SharingOperations, lists: AccessLists, locks: LockOperations
) -> list[_Row]:
    return [
        ("GET", "bucket", "policy", "GetBucketPolicy", "", sharing.get_policy),
        ("GET", "bucket", "policyStatus", "GetBucketPolicyStatus", "", sharing.policy_status),
        ("PUT", "bucket", "policy", "PutBucketPolicy", "", sharing.put_policy),
        ("DELETE", "bucket", "policy", "DeleteBucketPolicy", "", sharing.remove_policy),
        ("GET", "bucket", "publicAccessBlock", "GetPublicAccessBlock",
         "GetBucketPublicAccessBlock", sharing.get_block),
        ("PUT", "bucket", "publicAccessBlock", "PutPublicAccessBlock",
         "PutBucketPublicAccessBlock", sharing.put_block),
        ("DELETE", "bucket", "publicAccessBlock", "DeletePublicAccessBlock",
         "PutBucketPublicAccessBlock", sharing.remove_block),
        ("GET", "bucket", "ownershipControls", "GetBucketOwnershipControls", "",
         sharing.get_ownership),
        ("PUT", "bucket", "ownershipControls", "PutBucketOwnershipControls", "",
         sharing.put_ownership),
        ("DELETE", "bucket", "ownershipControls", "DeleteBucketOwnershipControls",
         "PutBucketOwnershipControls", sharing.remove_ownership),
        ("GET", "bucket", "acl", "GetBucketAcl", "", lists.get),
        ("GET", "object", "acl", "GetObjectAcl", "", lists.get),
        ("PUT", "bucket", "acl", "PutBucketAcl", "", lists.put),
        ("PUT", "object", "acl", "PutObjectAcl", "", lists.put),
        ("GET", "bucket", "object-lock", "GetObjectLockConfiguration",
         "GetBucketObjectLockConfiguration", locks.get_configuration),
        ("PUT", "bucket", "object-lock", "PutObjectLockConfiguration",
         "PutBucketObjectLockConfiguration", locks.put_configuration),
        ("GET", "object", "retention", "GetObjectRetention", "", locks.get_retention),
        ("PUT", "object", "retention", "PutObjectRetention", "", locks.put_retention),
        ("GET", "object", "legal-hold", "GetObjectLegalHold", "", locks.get_hold),
        ("PUT", "object", "legal-hold", "PutObjectLegalHold", "", locks.put_hold),
    ]  # fmt: skip


def word_of(method: str, level: str, query: Mapping[str, str]) -> str:
    """Give the word of a query that names the operation; empty: it is the plain one."""
    bare = [word for word, value in query.items() if not value]
    found = [word for word in bare if (method, level, word) in _NAMES]
    found += [word for word in WORDS if word in query]
    if method not in {"GET", "HEAD"}:
        found += filter(_NEW_WORD.fullmatch, bare)
    return found[0] if found else ""


def missing(method: str, level: str, word: str, query: Container[str] | None = None) -> S3Error:
    """Say what was asked for and is not there."""
    if method not in _VERBS:
        return S3Error("MethodNotAllowed", f"{method} is nothing that can be done here")
    usual = _VERBS[method] + level.title() + WORDS.get(word, word and f"?{word}")
    name = _NAMES.get((method, level, word), usual)
    if method == "GET" and word in _LISTS and query is not None and _LISTS[word] not in query:
        name = f"List{name.removeprefix('Get')}s"
    return S3Error("NotImplemented", f"{name} is not there; see docs/s3.md for what is")
