"""S3 operations inside a process, for `cfs s3 bucket` and the console.

Every request goes through an S3 gateway that listens on no port, so its rules are the only ones.

gateway        sends requests to that gateway for an authenticated user
buckets        creates, describes, configures and deletes buckets as an administrator
administrator  connects a command to those operations
users          turns typed names into requests for S3 users and their keys
documents      lifecycle and CORS rules in the JSON form of the AWS CLI
objects        lists, reads, stores and deletes objects as a user
history        lists and restores a user's earlier files: versions, snapshots and the trash
"""
