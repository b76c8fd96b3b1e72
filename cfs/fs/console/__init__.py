"""The web console and the admin API: a second interface to the requests that `cfs` sends.

The server holds an administrator's identity and no durable state. Tokens and the audit log are in
the root group, so any number of servers can run.

launcher     starts, finds and stops the server of an administrator's directory
standby      holds the port of a server that nobody has used yet
server       assembles the process
handler      checks, authorises and dispatches HTTP requests
local_tokens ends a browser's tokens when a console on loopback stops
rechecks     ends a transfer whose credentials were withdrawn
routing      the declaration of a route, and the context of a call
api/         the routes
manual_site  serves the manual
openapi      generates the OpenAPI description from the routes
cluster      the connection to the cluster
shared_gateway  the S3 gateway inside the console
tickets      the signed sessions of S3 keys, and download links
performance  recent throughput and latency
trash_reader reads the part of the trash that a request needs
static/      the page: plain ES modules, with no build step
"""
