"""Where backups lie: things under names, each whole or not there.

port        what such a place can do
directory   a directory
s3          a bucket, or a part of one
"""
