"""Declares the features that give access: API tokens, OIDC, S3, NFS, SMB and gateways."""

from __future__ import annotations

from collections.abc import Callable

from cfs.fs.root.access import smb_domain
from cfs.fs.root.access.api_tokens import TOKENS, ApiTokenCommands
from cfs.fs.root.access.copies import AccessCopies
from cfs.fs.root.access.disclosure import protocols_with_volumes
from cfs.fs.root.access.gateways import REGISTRY, Gateways
from cfs.fs.root.access.nfs import EXPORTS, NfsCommands
from cfs.fs.root.access.oidc import OIDC
from cfs.fs.root.access.oidc_commands import OidcCommands
from cfs.fs.root.access.origins import ORIGINS
from cfs.fs.root.access.problems import failures, missing_paths, unserved, without_volumes
from cfs.fs.root.access.review import Reviews
from cfs.fs.root.access.s3 import ACCESS, S3Commands
from cfs.fs.root.access.s3_users import S3UserCommands
from cfs.fs.root.access.seals import SEAL
from cfs.fs.root.access.sign_outs import SIGN_OUTS, SignOutCommands
from cfs.fs.root.access.smb import SERVER, SMB, SmbCommands
from cfs.fs.root.runtime.feature import Feature
from cfs.fs.root.runtime.runtime import Runtime


class Access:
    """The access features on one metadata node."""

    def __init__(self, runtime: Runtime, in_maintenance: Callable[[], frozenset[str]]) -> None:
        replica, vault, entropy = runtime.replica, runtime.vault, runtime.entropy
        s3 = S3Commands(replica=replica, vault=vault, clock=runtime.time, entropy=entropy)
        users = S3UserCommands(replica=replica, vault=vault, clock=runtime.time, entropy=entropy)
        self.before_poll = s3.before_poll
        self.gateways = gateways = Gateways(replica, vault, in_maintenance)
        nfs = NfsCommands(
            replica=replica,
            vault=vault,
            paths=runtime.paths,
            entropy=entropy,
            require_gateway=gateways.require_for_volumes,
        )
        smb = SmbCommands(replica, vault, in_maintenance, gateways)
        tokens = ApiTokenCommands(replica, vault, entropy)
        self.reviews = Reviews(runtime)
        self.features = (
            AccessCopies(runtime).feature,
            self.reviews.feature,
            Feature(tables=[TOKENS], commands=tokens.table, notes=tokens.problems),
            Feature(tables=[SIGN_OUTS], commands=SignOutCommands(replica, vault).table),
            Feature(tables=[ACCESS, ORIGINS, SEAL], commands=s3.table),
            Feature(commands=users.table),
            Feature(tables=[OIDC], commands=OidcCommands(replica, vault, entropy).table),
            Feature(tables=[EXPORTS], commands=nfs.table),
            Feature(tables=[SMB, SERVER], commands=smb.table, handlers=smb.handlers),
            Feature(
                tables=[REGISTRY],
                commands=gateways.table,
                handlers=gateways.handlers,
                troubles=lambda: unserved(gateways.status()[1]),
                notes=lambda: failures(gateways.status()[0]),
            ),
            Feature(notes=lambda: missing_paths(gateways.status()[0])),
            Feature(
                notes=lambda: without_volumes(
                    gateways.status()[0], lambda: protocols_with_volumes(vault, replica.state)
                )
            ),
            Feature(notes=lambda: smb_domain.problems(gateways.status()[0])),
        )
