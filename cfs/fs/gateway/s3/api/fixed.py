"""Questions that every bucket answers alike.

Tools ask them before they do anything else. To change one of these is `NotImplemented`.
"""

from __future__ import annotations

from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.protocol.documents import Content
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import Ask, xml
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
_NOT_THERE = {
    "replication": "ReplicationConfigurationNotFoundError",
    "website": "NoSuchWebsiteConfiguration",
}
WORDS = {
    "accelerate": ("GetBucketAccelerateConfiguration", "GetAccelerateConfiguration"),
    "encryption": ("GetBucketEncryption", "GetEncryptionConfiguration"),
    "logging": ("GetBucketLogging", ""),
    "notification": ("GetBucketNotificationConfiguration", "GetBucketNotification"),
    "replication": ("GetBucketReplication", "GetReplicationConfiguration"),
    "requestPayment": ("GetBucketRequestPayment", ""),
    "website": ("GetBucketWebsite", ""),
}
"""By the word of the query: the operation, and its action in policies if that differs."""


class FixedAnswers:
    """Gives them, to whoever may open the bucket."""

    def __init__(self, buckets: BucketOperations) -> None:
        self._buckets = buckets

    async def get(self, ask: Ask) -> Response:
        """Answer by the word of the query."""
        await self._buckets.open(ask)
        word = next(word for word in WORDS if word in ask.query)
        if word in _NOT_THERE:
            raise S3Error(_NOT_THERE[word], f"the bucket has no {word}")
        return xml(*_DOCUMENTS[word])
