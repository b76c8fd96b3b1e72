"""S3 services for tests, all on loopback: a faulty one, SeaweedFS and MinIO."""
