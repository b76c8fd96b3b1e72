"""The client of S3-compatible object stores, shared by tiering and backups.

port      the interface of a bucket, and the endpoint and credentials that open one
client    a bucket accessed through obstore, with retries and verified reads
failures  translates the errors of S3 and obstore
"""
