"""The S3 gateway: objects are files, buckets are directories (`docs/design/s3.md`).

gateway     takes requests, finds the operation, words errors
ask         one request, taken apart; `query_headers`
hosts       buckets in the host name
signature   who sent it: Signature Version 4
payload     its body, unwrapped and checked
digests     checksums
checking    those of long bodies, taken behind the bytes
form        uploads by HTML forms; `form_policy` says who may send which
access      keys and buckets as the cluster has them
measured    what is counted of them
members     the headers of each operation, applied or refused; `shapes`: its XML; `manual`
authorization    whose credentials a request runs with; `admitted`, `guests`, `actions`, `users`
policy      what bucket policies say; `policy_conditions`, `policy_variables`, `policy_checks`
grants      S3 ACLs as modes and POSIX ACLs; `canned` reads them from requests
locks       Object Lock; `lock_operations`
publication      ties a public bucket to its directory
new_buckets, new_objects    the owner and the protection of what a request creates
lifecycle   rules for what goes by itself; `expiry` keeps them
errors      S3's codes, and what of ours is which
answers     refusals, and answers that take long
documents   XML
scalars     numbers and dates in what clients send
wildcards   patterns with `*` and `?`

bucket_operations, object_operations, removal_operations    what can be asked for
access_lists, sharing_operations    ACLs, policies, the public access block, ownership
whole_checksums    those that end a multipart upload

buckets     which directories are buckets, and for whom; `bucket_paths`
keys        how keys are names of files, and where those lie that cannot be one
routes      follows keys through directories as the user; `folders` marks empty ones
areas       hidden directories for unusual keys, versions and uploads
relocation  moves files between areas; `migration` does it for whole buckets
tree        finds, places and removes the files of keys
unfinished  names under which files and directories are made ready; `leftovers` of those
notes       what is known of an object beside its bytes
writing     storing: whole or not at all; `inheritance` of owner, mode and ACL
versions    noncurrent versions and delete markers
uploads     multipart uploads
reading     giving out: whole or a range
conditions  `If-Match` and its like
order       sorted names of directories, kept between pages
walk        keys in order
listing     pages of listings
"""
