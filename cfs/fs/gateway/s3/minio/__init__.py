"""Imports the users, buckets and object versions of a running MinIO (`cfs s3 import`).

source      a read-only client of MinIO's S3 and admin APIs
identities  reads MinIO's users, groups, policies and keys
policies    restates MinIO's policies where CFS would read them differently
buckets     creates the buckets, and gives them MinIO's settings
objects     copies the versions of a bucket's objects
hidden      finds the objects that MinIO does not list
removed     closes and deletes the copies of removed buckets
tally       what a pass has done, and what it has left out
"""
