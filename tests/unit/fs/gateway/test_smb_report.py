"""An SMB gateway's report, by which `cfs smb domain join` knows that users can sign in."""

from unittest import mock

import pytest
import trio

from cfs.core.api.smb import PollReply, Table
from cfs.core.api.smb_domain import DomainReport
from cfs.fs.gateway.smb.samba import SambaError
from cfs.fs.gateway.smb.service import SmbService


def new_service():
    return SmbService(
        files=mock.Mock(),
        volumes=mock.Mock(),
        configuration=mock.Mock(host="127.0.0.1", port=445),
        cluster=lambda: mock.Mock(cluster_id=bytes(16)),
        poll=mock.AsyncMock(),
        disconnect=mock.Mock(),
    )


def test_a_table_is_confirmed_only_once_samba_has_it():
    service = new_service()
    service._forwarder, service._follow_paths = mock.Mock(error=""), mock.AsyncMock()
    service._call.return_value = PollReply(digest=b"", table=None, leased=False, index=7)
    service._samba.start = mock.AsyncMock(side_effect=[SambaError("no start"), None])

    async def main():
        await service._poll()
        with pytest.raises(SambaError):
            await service._supervise(device=0)
        assert service.report().settings_index == 0
        await service._supervise(device=0)
        assert service.report().settings_index == 7

    trio.run(main)


def test_a_controller_is_reported_only_once_samba_listens():
    service = new_service()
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
