"""The setting `network.transport` and the report of links; `tests/guests/test_rdma.py` has RDMA."""

import os
import socket
from types import SimpleNamespace

import pytest
import trio

from cfs.core.api.links import Link
from cfs.core.errors import Unavailable
from cfs.fs.node.configuration import ConfigurationError, load
from cfs.fs.node.links import LinkReporter, uses_rdma
from cfs.net import smc, smc_diag


def configure(directory, transport):
    (directory / "cfs.toml").write_text(f'[network]\ntransport = "{transport}"\n')
    return uses_rdma(load(directory / "cfs.toml"), directory)


@pytest.mark.parametrize(
    ("release", "remedy"),
    [
        ("6.1.0-28-amd64", "upgrade the kernel"),
        ("6.9.3", "upgrade the kernel"),
        ("5.14.0", "upgrade the kernel"),
        ("6.12.1+deb12", "modprobe smc"),
        ("7.0", "modprobe smc"),
    ],
)
def test_rdma_is_refused_by_name(release, remedy, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(release=release))
    monkeypatch.setattr(smc, "IPPROTO_SMC", socket.IPPROTO_UDP)  # no kernel has such a stream
    assert not configure(tmp_path, "tcp")
    with pytest.raises(ConfigurationError, match=f'cfs.toml has transport = "rdma".*{remedy}') as e:
        configure(tmp_path, "RDMA")
    assert f"Linux {release}" in str(e.value)


def test_an_unknown_transport_is_refused(tmp_path):
    with pytest.raises(ConfigurationError, match="did you mean 'rdma'"):
        configure(tmp_path, "rmda")


def test_a_message_of_linux_6_12_is_decoded():
    message = bytes.fromhex(
        f"02010100 ba061b58 {'00' * 36} 0300000000000000 00000000 8701000000000000"
        "0500030000000000 0c000500 00000103 00000000"
    )
    reason = "the peer does not offer RDMA (0x03010000)"
    assert smc_diag._decode(message) == (391, 47622, "tcp", reason)


def test_only_this_nodes_connections_are_reported(monkeypatch):
    async def totals():
        return LinkReporter(port, dict).totals()

    def missing_module():
        raise FileNotFoundError

    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        server.accept()[0] as accepted,
    ):
        port = server.getsockname()[1]
        ours = smc_diag.SmcConnection(os.fstat(accepted.fileno()).st_ino, port, "tcp", "why")
        monkeypatch.setattr(smc_diag, "_connections", lambda: [ours, ours._replace(inode=-1)])
        reporter = LinkReporter(port, lambda: {client.getsockname(): "c1"})
        assert reporter.handle(None, None, None).links == (
            Link(
                address="127.0.0.1", members=("c1",), transport="tcp", connections=1, reason="why"
            ),
        )
        assert trio.run(totals) == {"rdma": 0, "tcp": 1}
    monkeypatch.setattr(smc_diag, "_connections", missing_module)
    assert trio.run(totals) == {}
    with pytest.raises(Unavailable, match="modprobe smc_diag"):
        LinkReporter(port, dict).handle(None, None, None)
