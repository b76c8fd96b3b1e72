"""Administrative commands for the cluster leader (`root.admin`), one module for each feature.

    request      the base class, the rules of a command, and the encoding
    api_tokens   the tokens of the admin API and the console
    audit        the audit log
    backups      full backups
    classes      storage classes and disk classes
    clock        the cluster's time
    collection   garbage collection
    diagnostics  findings, events, request statistics and `cfs explain`
    disks        the drain of a single disk
    gateways     gateways, their service addresses and their domains
    jobs         background jobs
    keys         the rotation of the CA and the volume key
    maintenance  the planned outage of a machine
    members      join tokens and certificates
    nfs          NFS exports
    nodes        metadata and storage nodes
    notifications  the targets of bucket notifications
    oidc         OIDC providers, their rules, and single sign-on
    placement    rebalancing, placement groups and the erasure profile
    quotas       quotas
    reports      the file index, cost, the forecast and the webhook
    s3           S3 access keys and buckets
    s3_users     S3 users, groups and named policies
    sessions     the sessions of silent clients
    settings     cluster settings
    shards       metadata shards
    sites        site replication, failover and failback
    smb          SMB shares and users
    snapshots    snapshots and the trash
    tier         the S3 tier
    upgrades     upgrades
    volumes      volumes

To add a command:

1. Add its request and reply to the feature's module. The request's `RULES` give its name, its API
   role, its feature level, whether it is audited, and whether a secondary site refuses it.
2. Add its handler to the feature's `table` in `cfs.fs.root`.
3. If it changes the cluster, the handler updates a `StoredTable` (`cfs.fs.root.runtime.tables`), or
   proposes a command from `cfs.core.root.commands`. Add a new one to `AnyCommand` there and to
   `_APPLY` in `cfs.core.root.machine`, with a new `LEVEL` and its line in `cfs.core.levels.TABLE`.
4. Add its command line, modelled on `cfs.cli.commands.admin`, and run `make man`.

`cfs.core.api.audit` has the names of the fields that are redacted in the audit log.

`node` is a name or an id, and times are wall-clock milliseconds. Every command raises Malformed for
a missing, unknown or invalid argument, and the errors of any call to a leader.
"""

# ruff: noqa: F403 - callers write `admin.NodeList`, and a new command needs no line here

from cfs.core.api.admin.api_tokens import *
from cfs.core.api.admin.audit import *
from cfs.core.api.admin.backups import *
from cfs.core.api.admin.classes import *
from cfs.core.api.admin.clock import *
from cfs.core.api.admin.collection import *
from cfs.core.api.admin.diagnostics import *
from cfs.core.api.admin.disks import *
from cfs.core.api.admin.gateways import *
from cfs.core.api.admin.jobs import *
from cfs.core.api.admin.keys import *
from cfs.core.api.admin.maintenance import *
from cfs.core.api.admin.members import *
from cfs.core.api.admin.nfs import *
from cfs.core.api.admin.nodes import *
from cfs.core.api.admin.notifications import *
from cfs.core.api.admin.oidc import *
from cfs.core.api.admin.placement import *
from cfs.core.api.admin.quotas import *
from cfs.core.api.admin.reports import *
from cfs.core.api.admin.request import *
from cfs.core.api.admin.request import declared
from cfs.core.api.admin.s3 import *
from cfs.core.api.admin.s3_users import *
from cfs.core.api.admin.sessions import *
from cfs.core.api.admin.settings import *
from cfs.core.api.admin.shards import *
from cfs.core.api.admin.sites import *
from cfs.core.api.admin.smb import *
from cfs.core.api.admin.snapshots import *
from cfs.core.api.admin.tier import *
from cfs.core.api.admin.upgrades import *
from cfs.core.api.admin.volumes import *

COMMANDS = tuple(declared())
BY_NAME = {command.name: command for command in COMMANDS}
BY_REQUEST = {command.request: command for command in COMMANDS}
assert len(BY_NAME) == len(COMMANDS), "two commands have the same name"
