"""Searches the trash and restores from it, for `cfs trash`, `cfs undelete` and the console.

calls         the interface to the file system, which a mount or a client provides
client_calls  that interface on `Files`
entries       reads and purges trash entries
search        finds the entries of a path with the trash index
journals      recognises obsolete SQLite journals
allowance     lets a recovery go on when the trash fills a volume's quota
directories   recreates deleted directories
undelete      restores entries
"""
