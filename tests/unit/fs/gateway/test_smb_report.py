"""An SMB gateway's report, by which `cfs smb domain join` knows that users can sign in."""

from unittest import mock

import trio

from cfs.core.api.smb import Table
from cfs.core.api.smb_domain import DomainReport
from cfs.fs.gateway.smb.service import SmbService


def test_a_controller_is_reported_only_once_samba_listens():
    service = SmbService(
        files=mock.Mock(),
        volumes=mock.Mock(),
        configuration=mock.Mock(host="127.0.0.1", port=445),
        cluster=lambda: mock.Mock(cluster_id=bytes(16)),
        poll=mock.AsyncMock(),
    )
    service._forwarder, service._table = mock.Mock(error=""), Table(domain=mock.Mock())
    winbind, while_starting = service._samba.winbind, []
    winbind.usable = lambda domain: domain
    down, up = DomainReport(error="no controller answers"), DomainReport(controller="dc")

    async def start(*_args, **_options):
        for report in down, up:
            winbind.report = report
            while_starting.append(service.report().domain)

    service._samba.start = start
    trio.run(lambda: service._run_samba(device=0, epoch=1))
    assert while_starting == [down, DomainReport()]
    assert service.report().domain == up
