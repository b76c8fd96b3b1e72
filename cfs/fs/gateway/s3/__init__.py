"""The S3 gateway: objects are files and buckets are directories (`docs/design/s3.md`).

protocol/   HTTP and XML wire formats, checksums and error codes
auth/       signatures, bucket policies and ACLs
objects/    stores buckets, objects, versions and uploads in the file system
api/        the handlers of the S3 operations
minio/      imports the users, buckets and versions of a MinIO
gateway     authenticates and dispatches requests, and formats errors
relaying    chooses the requests that a further process leaves to the main one
metering    request metrics
manual      generates the manual's table of supported operations
"""
