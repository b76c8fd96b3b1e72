"""Imports the users, buckets and object versions of a running MinIO (`cfs s3 import`).

source      a read-only client of MinIO's S3 and admin APIs
identities  MinIO's users and service accounts, and the access keys that they become
policies    translates MinIO's policies into one policy for each bucket
buckets     creates the buckets, and gives them MinIO's settings
objects     copies the versions of a bucket's objects
removed     closes and deletes the copies of removed buckets
tally       what a pass has done, and what it has left out
"""
