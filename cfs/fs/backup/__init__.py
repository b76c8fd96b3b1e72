"""Metadata backup, restore and quorum recovery.

format      the layout of a backup; reading and verifying it
writer      takes a backup of a running cluster
restore     creates a metadata node from a backup
quorum      makes a surviving metadata node the only voter
port        the interfaces of backup stores and progress displays
directory   a backup store in a local directory
s3          a backup store in an S3 bucket
"""
