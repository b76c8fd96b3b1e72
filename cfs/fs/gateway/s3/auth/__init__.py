"""Authentication and authorization of S3 requests.

access             the gateway's cache of access keys and bucket definitions
credentials        finds the key of a request, and issues temporary keys
sessions           session tokens, and the temporary keys that they stand for
session_policy     accepts the policy of a temporary key
added_rules        adds up the rights of several sign-on rules
web_identity       turns the token of an OIDC provider into a user
transfers          ends running transfers with their temporary key
namespace          one volume's part of that table, and how a request selects it
users              maps user names, uids and access keys to each other
signature          AWS Signature Version 4
signature_v2       presigned URLs with Signature Version 2
signed             the result of signature verification
form_policy        signed POST policies of form uploads
evaluation         combines the policies of a request's identity and bucket
authorization      admits a request to a bucket and selects its credentials
lifecycle_rights   refuses lifecycle rules that delete more than their author may
visible_buckets    chooses the buckets that a key sees
admitted           the result of authorization
guests             limits on users admitted by an ACL or by public access
publication        ties a public bucket to its directory
actions            policy actions, grouped by the access that they need
policy             parses and evaluates bucket policies
identity_policy    parses and checks the policies of users, keys and sessions
policy_syntax      names the line and the cause of a syntax error
condition_keys     the condition keys of policies, and their values in a request
policy_conditions  policy conditions
policy_variables   policy variables
policy_checks      validates new policies
grants             stores S3 ACLs as modes and POSIX ACLs
canned             parses ACLs from requests
"""
