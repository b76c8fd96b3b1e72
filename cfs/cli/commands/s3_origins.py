"""`cfs s3 origins`: the web applications that may use all buckets from a browser."""

from __future__ import annotations

from typing import Annotated

import typer

from cfs.cli.commands.snapshot import call_admin
from cfs.cli.location import ADMIN, Administrator
from cfs.cli.output.report import Json, report
from cfs.cli.propagation import wait_for_gateways
from cfs.core.api import admin
from cfs.fs.node.configuration import ConfigurationError


def origins(
    allowed: Annotated[
        list[str] | None,
        typer.Argument(help="Origins, which replace the current ones. * stands for any text."),
    ] = None,
    none: Annotated[bool, typer.Option("--none", help="Remove all origins.")] = False,  # noqa: FBT002
    directory: Administrator = ADMIN,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Show or choose the origins from which browsers may use all buckets.

    A page from such an origin may send any request to the gateways and read the response, in
    addition to what each bucket's CORS rules allow. It still needs a key, a presigned URL or a
    public bucket.
    """
    if allowed and none:
        raise ConfigurationError("--none removes all origins; omit it, or the origins")
    if changes := bool(allowed or none):
        reply = call_admin(directory, admin.S3OriginsSet(origins=tuple(allowed or ())))
        wait_for_gateways(directory)
    else:
        reply = call_admin(directory, admin.S3OriginsShow())
    message = (
        f"browsers may use all buckets from {', '.join(reply.origins)}"
        if reply.origins
        else "browsers may use a bucket only as its CORS rules allow"
    )
    report("set" if changes else "shown", message, as_json=as_json, origins=list(reply.origins))
