"""The kinds of problems with gateways, shares and restored credentials."""

from __future__ import annotations

from cfs.core.times import HOUR_S
from cfs.fs.root.runtime.problems import CRITICAL, WARNING, Kind

ADDRESS_UNSERVED = Kind(
    name="address_unserved",
    severity=CRITICAL,
    after_s=30,
    fact="no gateway serves a service address, so its NFS and SMB clients are stalled",
    action="start an NFS or SMB gateway in the address's subnet",
    shown_to_viewers=True,
)
GATEWAY_DOWN = Kind(
    name="gateway_down",
    severity=WARNING,
    fact="a gateway has stopped sending heartbeats",
    action="start it, or remove it with cfs gateway forget",
    shown_to_viewers=True,
)
GATEWAY_FAILING = Kind(
    name="gateway_failing",
    severity=WARNING,
    fact="a gateway cannot serve one of its protocols or service addresses",
    action="read the gateway's log",
)
SHARE_UNSERVED = Kind(
    name="share_unserved",
    severity=WARNING,
    fact="the path of an NFS export or SMB share does not lead to a directory",
    action="restore the directory, or remove the export or share",
)
DOMAIN_UNAVAILABLE = Kind(
    name="domain_unavailable",
    severity=WARNING,
    fact="an SMB gateway cannot use the Active Directory domain, so its users cannot sign in",
    action="check the domain controllers; cfs smb domain status gives the cause",
)
ACCOUNT_UNKNOWN = Kind(
    name="account_unknown",
    severity=WARNING,
    fact="the allow list of an SMB share names an account that the domain does not have",
    action="correct the list with cfs smb share add",
)
RESTORE_UNREVIEWED = Kind(
    name="restore_unreviewed",
    severity=WARNING,
    after_s=HOUR_S,
    fact="a restore or failover brought back credentials that may have been withdrawn",
    action="check them with cfs admin review",
)
