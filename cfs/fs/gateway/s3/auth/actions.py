"""The actions of bucket policies, without their `s3:`, grouped by the access that each needs."""

from __future__ import annotations

LISTINGS = frozenset(
    {
        "ListBucket",
        "ListBucketVersions",
        "ListBucketMultipartUploads",
        "GetBucketLocation",
    }
)
"""S3 actions that need read and search permission on the bucket's directory."""
READS = frozenset(
    {
        "GetObject",
        "GetObjectAttributes",
        "GetObjectTagging",
        "GetObjectAcl",
        "GetObjectRetention",
        "GetObjectLegalHold",
    }
)
"""S3 actions that need read permission on the object's file."""
TAGGINGS = frozenset({"PutObjectTagging", "DeleteObjectTagging"})
"""S3 actions that need write permission on the object's file."""
OWNED = frozenset({"PutObjectAcl", "PutObjectRetention", "PutObjectLegalHold"})
"""S3 actions reserved for the object's owner."""
WRITES = frozenset(
    {
        "PutObject",
        "DeleteObject",
        "AbortMultipartUpload",
        "ListMultipartUploadParts",
    }
)
"""S3 actions that need write permission on the key's directory."""
LIST_BUCKETS = "ListAllMyBuckets"
OF_MINIO = frozenset(
    {
        "DeleteBucketCors",
        "ForceDeleteBucket",
        "HeadBucket",
        "ListenNotification",
        "PutObjectFanOut",
        "ResetBucketReplicationState",
    }
)
"""Actions that only MinIO has. An identity's policy may name them, and no request needs them."""
BYPASS = "BypassGovernanceRetention"
ON_POLICY = frozenset({"GetBucketPolicy", "PutBucketPolicy", "DeleteBucketPolicy"})
ADMINISTRATIVE = frozenset(
    {
        "PutBucketPolicy",
        "DeleteBucketPolicy",
        "PutBucketPublicAccessBlock",
        "PutBucketOwnershipControls",
        "PutBucketObjectLockConfiguration",
        BYPASS,
    }
)
"""S3 actions that change access or weaken protection, denied to bucket-limited keys."""

_VERSIONED = (
    "GetObject",
    "GetObjectAcl",
    "GetObjectAttributes",
    "GetObjectTagging",
    "PutObjectAcl",
    "PutObjectTagging",
    "DeleteObject",
    "DeleteObjectTagging",
)
OF_VERSION = {action: action.replace("Object", "ObjectVersion") for action in _VERSIONED}
"""The S3 policy action that replaces each action when a request names an object version."""

ON_OBJECTS = frozenset(
    {
        *READS,
        *TAGGINGS,
        *OWNED,
        *WRITES,
        *OF_VERSION.values(),
        BYPASS,
        "RestoreObject",
        "GetObjectTorrent",
        "GetObjectVersionTorrent",
        "GetObjectVersionForReplication",
        "ReplicateObject",
        "ReplicateDelete",
        "ReplicateTags",
        "ObjectOwnerOverrideToBucketOwner",
    }
)
"""All S3 actions on objects, including those of operations that the gateway refuses anyway."""

_CONFIGURATIONS = (
    "BucketAcl",
    "BucketCORS",
    "BucketLogging",
    "BucketNotification",
    "BucketOwnershipControls",
    "BucketObjectLockConfiguration",
    "BucketPolicy",
    "BucketPublicAccessBlock",
    "BucketTagging",
    "BucketRequestPayment",
    "BucketVersioning",
    "BucketWebsite",
    "AccelerateConfiguration",
    "AnalyticsConfiguration",
    "EncryptionConfiguration",
    "IntelligentTieringConfiguration",
    "InventoryConfiguration",
    "LifecycleConfiguration",
    "MetricsConfiguration",
    "ReplicationConfiguration",
)
ON_BUCKETS = frozenset(
    {
        *LISTINGS,
        *(verb + name for verb in ("Get", "Put") for name in _CONFIGURATIONS),
        "CreateBucket",
        "DeleteBucket",
        "DeleteBucketPolicy",
        "DeleteBucketWebsite",
        "GetBucketPolicyStatus",
        "ListenBucketNotification",
    }
)
"""All S3 actions on buckets, including those of unimplemented operations."""
