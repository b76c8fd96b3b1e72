"""Bucket configuration queries whose response is the same for every bucket.

Many tools send them before anything else. Changing these settings fails with `NotImplemented`.
"""

from __future__ import annotations

from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.protocol.documents import Content
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import S3Request, xml
from cfs.net.http.message import Response

_DOCUMENTS: dict[str, tuple[str, Content]] = {
    "accelerate": ("AccelerateConfiguration", ""),
    "encryption": (
        "ServerSideEncryptionConfiguration",
        [("Rule", [("ApplyServerSideEncryptionByDefault", [("SSEAlgorithm", "AES256")])])],
    ),
    "logging": ("BucketLoggingStatus", ""),
    "notification": ("NotificationConfiguration", ""),
    "requestPayment": ("RequestPaymentConfiguration", [("Payer", "BucketOwner")]),
}
_NOT_CONFIGURED = {
    "replication": "ReplicationConfigurationNotFoundError",
    "website": "NoSuchWebsiteConfiguration",
}
SUBRESOURCES = {
    "accelerate": ("GetBucketAccelerateConfiguration", "GetAccelerateConfiguration"),
    "encryption": ("GetBucketEncryption", "GetEncryptionConfiguration"),
    "logging": ("GetBucketLogging", ""),
    "notification": ("GetBucketNotificationConfiguration", "GetBucketNotification"),
    "replication": ("GetBucketReplication", "GetReplicationConfiguration"),
    "requestPayment": ("GetBucketRequestPayment", ""),
    "website": ("GetBucketWebsite", ""),
}
"""The operation name of each S3 subresource, and its policy action if that differs."""


class FixedResponses:
    """Handler for the bucket queries that have constant responses."""

    def __init__(self, buckets: BucketOperations) -> None:
        self._buckets = buckets

    async def get(self, request: S3Request) -> Response:
        """Authorize and answer an S3 query for a bucket setting that is the same everywhere."""
        await self._buckets.open(request)
        subresource = next(
            subresource for subresource in SUBRESOURCES if subresource in request.query
        )
        if subresource in _NOT_CONFIGURED:
            raise S3Error(
                _NOT_CONFIGURED[subresource], f"the bucket has no {subresource} configuration"
            )
        return xml(*_DOCUMENTS[subresource])
