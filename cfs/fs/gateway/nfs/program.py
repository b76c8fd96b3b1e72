"""The tables of NFSv3 and NFSACL procedures, and the mapping from errors to replies.

A timeout inside the cluster is never reported. The call stays unanswered and the client retransmits
it, so that programs on a hard mount wait out an outage.
"""

from __future__ import annotations

import errno
from collections.abc import Callable

from cfs.core.errors import CfsError, SessionExpired
from cfs.fs.client.files import Files
from cfs.fs.gateway.errnos import errno_of
from cfs.fs.gateway.metering import RequestMeter, now
from cfs.fs.gateway.nfs import acls
from cfs.fs.gateway.nfs.attributes import Attributes
from cfs.fs.gateway.nfs.contents import Contents
from cfs.fs.gateway.nfs.encoding import STATUS
from cfs.fs.gateway.nfs.exports import ExportTable
from cfs.fs.gateway.nfs.listing import Listing
from cfs.fs.gateway.nfs.names import Names
from cfs.net.log import LOG
from cfs.net.oncrpc.dispatch import Handler, Procedure, Program, Reply, Unanswered
from cfs.net.oncrpc.message import Call
from cfs.net.oncrpc.xdr import FALSE, XdrError, u32

PROGRAM = 100_003


def nfs_programs(
    files: Files, exports: ExportTable, contents: Contents, meter: RequestMeter[str]
) -> dict[int, Program]:
    """Return NFS and NFSACL. They have only version 3, to which Linux falls back from version 4."""
    lists = acls.Acls(files, exports)
    attributes = Attributes(files, exports)
    names, listing = Names(files, exports), Listing(files, exports)

    def row(handle: Handler, optional: int, *, cached: bool = False) -> Procedure:
        """Define an NFS procedure from its handler and the layout of its error reply.

        That reply has `optional` absent attributes.
        """

        def failure(_call: Call, number: int) -> bytes:
            if number == errno.ENOENT and getattr(handle, "__self__", None) is not names:
                number = errno.ESTALE  # the inode was removed during the call
            return u32(STATUS.get(number, STATUS[errno.EIO])) + FALSE * optional

        return Procedure(metered(meter, handle.__name__, handle, failure), cached, udp=False)

    nfs = {
        3: {
            1: row(attributes.getattr, 0),
            2: row(attributes.setattr, 2, cached=True),
            3: row(names.lookup, 1),
            4: row(attributes.access, 1),
            5: row(attributes.readlink, 1),
            6: row(contents.read, 1),
            7: row(contents.write, 2, cached=True),
            8: row(names.create, 2, cached=True),
            9: row(names.mkdir, 2, cached=True),
            10: row(names.symlink, 2, cached=True),
            11: row(names.mknod, 2, cached=True),
            12: row(names.remove, 2, cached=True),
            13: row(names.rmdir, 2, cached=True),
            14: row(names.rename, 4, cached=True),
            15: row(names.link, 3, cached=True),
            16: row(listing.readdir, 1),
            17: row(listing.readdirplus, 1),
            18: row(attributes.fsstat, 1),
            19: row(attributes.fsinfo, 1),
            20: row(attributes.pathconf, 1),
            21: row(contents.commit, 2),
        }
    }
    side = {3: {1: row(lists.getacl, 1), 2: row(lists.setacl, 1, cached=True)}}
    return {PROGRAM: nfs, acls.PROGRAM: side}


def metered(
    meter: RequestMeter[str], name: str, handle: Handler, failure: Callable[[Call, int], bytes]
) -> Handler:
    """Wrap a handler to count its calls; `failure` encodes the results for an errno."""

    async def run(call: Call) -> bytes | Reply:
        began = now()
        try:
            results = await handle(call)
        except XdrError:
            raise
        except CfsError as error:
            number = errno.ETIMEDOUT if isinstance(error, SessionExpired) else errno_of(error)
            meter.record(name, began, errno.errorcode.get(number, "EIO"))
            if number in {errno.EIO, errno.ETIMEDOUT}:
                client = call.origin.address
                LOG.warning("nfs_request_failed", procedure=name, client=client, error=str(error))
            if number == errno.ETIMEDOUT:
                raise Unanswered from None
            return failure(call, number)
        meter.record(name, began)
        return results

    return run
