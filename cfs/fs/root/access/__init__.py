"""Settings of the S3, NFS and SMB gateways, and tokens of the admin API."""
