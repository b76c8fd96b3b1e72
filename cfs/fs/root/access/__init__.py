"""The features that give access: the settings of gateways, and tokens of the admin API.

features    declares this package to the runtime
api_tokens  the tokens of the admin API and the console
sign_outs   the ended sessions of the console's file browser
s3          access keys and bucket settings
s3_entries  the limits and the names of the entries in that table
s3_users    users, groups and named policies, which are in the same table
s3_import   replaces the entries that came from a MinIO
origins     the origins from which browsers may use all buckets
oidc        the table of OIDC providers and rules
oidc_commands  changes that table, and talks to the providers for the consoles
seals       the key on which temporary keys and single sign-on sessions depend
nfs         exports
smb         shares and users, and the poll of SMB gateways
smb_domain  the rules for the Active Directory domain and for allow lists
gateways    gateway heartbeats and service addresses
volumes     the volume of a key, export, share or user
disclosure  what each member receives of the three tables, and what depends on a volume
rights      the entries of the tables, as recoveries list and merge them
copies      keeps the tables on the storage nodes, for a metadata restore
review      the review of the credentials that a restore brought back
policy_review  the review of the bucket policies that it brought back
problems    the gateways' lines in `cfs status`
kinds       the kinds of this package's problems in `cfs status`
"""
