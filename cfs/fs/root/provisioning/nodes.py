"""Issues the certificates with which Kubernetes nodes mount a provisioner's volumes.

Each is that of an ordinary tenant, and renews itself. Its name, `PROVISIONER/NODE/VOLUME`, is the
leader's choice, so all the members that a token has made can be found and revoked. If another
member has that name, such as a node of another Kubernetes cluster, `NODE` gets a suffix like `+2`.
"""

from __future__ import annotations

import itertools
import re

from cfs.core.api import root
from cfs.core.api.cluster import Role
from cfs.core.api.provisioning import EnrolNode
from cfs.core.api.volumes import Scope
from cfs.core.errors import Malformed, Refused, Unavailable
from cfs.core.kv import Reader
from cfs.core.root import commands
from cfs.core.root.records import CertificateRecord
from cfs.fs.root.cluster.keys import admission
from cfs.fs.root.provisioning.grants import Area, Grants
from cfs.fs.root.runtime.runtime import Runtime
from cfs.net.certificates import LEAF_VALID_S

CERTIFICATES_MAX = 20_000
"""The most unexpired certificates of one provisioner's nodes. A node has two for each volume."""
REVOKED_MAX = 2000
"""The most of them that are revoked, because the cluster map lists those."""
_NODE = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,252}")


async def enrol(
    runtime: Runtime, grants: Grants, area: Area, request: EnrolNode, *, by_serial: int
) -> root.EnrolReply:
    """Issue a node's certificate for a volume, after revoking those that it replaces.

    Raises Malformed, Refused.
    """
    if not _NODE.fullmatch(request.node):
        raise Malformed(f"{request.node!r} is not the name of a Kubernetes node")
    replica, scope = runtime.replica, Scope(area.number, tenant=True)
    async with replica.certificate_lock:
        await replica.settle()
        if admission.is_revoked(replica.state, by_serial):
            raise Refused(f"this token of {area.provisioner} is revoked: create another")
        ours = [
            certificate
            for certificate in admission.certificates(replica.state)
            if certificate.name.startswith(f"{area.provisioner}/") and certificate.scope.tenant
        ]
        recent = [certificate for certificate in ours if certificate.expires_ms > replica.now_ms()]
        members = unrevoked(replica.state)
        name = _name(area, request, members)
        earlier = tuple(c.serial for c in members if c.name == name)
        if len(recent) >= CERTIFICATES_MAX or (
            earlier and sum(certificate.revoked for certificate in recent) >= REVOKED_MAX
        ):
            raise Refused(
                f"{area.provisioner} has enrolled too many nodes within 30 days: check that its "
                "nodes keep their state directory; see cfs node list"
            )
        if earlier:
            await replica.propose(commands.RevokeCertificates(serials=earlier))
        cluster = replica.cluster()
        certificate = await grants.issue(request.csr, Role.CLIENT, name, LEAF_VALID_S, scope)
    if replica.cluster().authority != cluster.authority:
        raise Unavailable("the certificate authority changed meanwhile: try again")
    return root.EnrolReply(
        certificate=certificate,
        ca_bundle=cluster.ca_bundle,
        node_id=0,
        cluster_id=cluster.cluster_id,
        map=runtime.view.map,
        secrets={},
    )


def unrevoked(state: Reader) -> list[CertificateRecord]:
    """Return the certificates of clients that may return, even if they have expired."""
    return [c for c in admission.certificates(state) if c.role == Role.CLIENT and not c.revoked]


def area_of(grants: Grants, name: str, scope: Scope) -> Area:
    """Return the area for which a member was enrolled. Raises Refused if it is no node."""
    provisioner, has_slash, _ = name.partition("/")
    for area in grants.areas(provisioner) if provisioner and has_slash and scope.tenant else ():
        if area.number == scope.volume:
            return area
    raise Refused(
        f"{name} is not a Kubernetes node of a provisioner that may use its volume: add the volume "
        "with cfs node token --role provisioner"
    )


def _name(area: Area, request: EnrolNode, members: list[CertificateRecord]) -> str:
    """Return the name of the certificate that the node replaces, or else one that is free."""
    start, end = f"{area.provisioner}/{request.node}", f"/{area.volume}"
    form = re.compile(rf"{re.escape(start)}(\+[0-9]+)?{re.escape(end)}")
    taken = {c.serial: c.name for c in members if form.fullmatch(c.name)}
    if request.replaces in taken:
        return taken[request.replaces]
    names = set(taken.values())
    suffixes = itertools.chain([""], (f"+{number}" for number in range(2, len(names) + 2)))
    return next(name for suffix in suffixes if (name := start + suffix + end) not in names)
