"""Tests that HTTPS certificates are reloaded and renewed while a service runs."""

from __future__ import annotations

import os
import shutil
import ssl
from pathlib import Path
from unittest import mock

import pytest
import trio
import trio.testing

from cfs.core.api.root import MakeWebCertificate, WebCertificate
from cfs.core.errors import Malformed, Refused, Unavailable
from cfs.fs.gateway.https import RENEW_S, RETRY_S, ClusterCertificate, FileCertificate
from cfs.fs.root.cluster.keys import web_names
from cfs.net.certificates import Authority, make_request, new_key, subject_of

NOW_S = 1_800_000_000
AUTHORITY = Authority.create(b"c" * 16, now_s=NOW_S)


def write(path: Path, name: str) -> None:
    key = new_key()
    issued = AUTHORITY.issue_web(make_request(key), names=[name], now_s=NOW_S)
    path.with_suffix(".new").write_bytes(key + issued)
    path.with_suffix(".new").rename(path)


def test_a_file_is_read_again_when_it_changes(tmp_path: Path) -> None:
    file = tmp_path / "a.pem"
    write(file, "one.example")
    certificate = FileCertificate(file, None)
    first = certificate.context()
    assert certificate.context() is first
    write(file, "two.example")
    second = certificate.context()
    assert second is not first
    file.write_text("half of a certificate")
    assert certificate.context() is second
    file.unlink()
    assert certificate.context() is second
    write(file, "three.example")
    assert certificate.context() is not second
    with pytest.raises(Malformed, match="cannot load a certificate and its key"):
        FileCertificate(Path(shutil.copy(os.devnull, tmp_path / "empty")), None)


def test_a_file_that_is_overwritten_with_the_same_mtime_is_read_again(tmp_path: Path) -> None:
    file, other = tmp_path / "a.pem", tmp_path / "b.pem"
    for path in file, other:
        write(path, "one.example")
        path.write_bytes(path.read_bytes().ljust(4096, b"\n"))
        os.utime(path, (1, 1))
    certificate, before = FileCertificate(file, None), file.stat().st_ctime_ns
    first = certificate.context()
    while file.stat().st_ctime_ns == before:  # the kernel's clock is coarse
        shutil.copy2(other, file)
    assert certificate.context() is not first


def test_a_file_that_was_unreadable_is_tried_again(tmp_path: Path) -> None:
    file = tmp_path / "a.pem"
    write(file, "one.example")
    certificate = FileCertificate(file, None)
    first = certificate.context()
    write(file, "two.example")
    with (
        mock.patch.object(ssl.SSLContext, "load_cert_chain", side_effect=PermissionError),
        mock.patch("cfs.fs.gateway.https.LOG") as log,
    ):
        assert [certificate.context() for _ in range(3)] == [first] * 3
    assert log.error.call_count == 1
    second = certificate.context()
    assert second is not first
    assert certificate.context() is second


def test_an_https_certificate_grants_no_cluster_membership() -> None:
    issued = AUTHORITY.issue_web(make_request(new_key()), names=["a.example", "::1"], now_s=NOW_S)
    with pytest.raises(Refused, match="does not identify a cluster member"):
        subject_of(issued)
    for names in ([], ["a b"], ["cfs://x/meta/m1"], ["a"] * 65):
        with pytest.raises(Malformed):
            AUTHORITY.issue_web(make_request(new_key()), names=names, now_s=NOW_S)


class Clock:
    def time_ns(self) -> int:
        return int(trio.current_time() * 1e9)


def test_the_certificate_is_renewed_on_schedule_and_when_the_ca_changes() -> None:
    issued_at: list[float] = []
    authority = 1
    reachable = True

    async def issue(request: MakeWebCertificate) -> WebCertificate:
        if not reachable:
            raise Unavailable("no root leader")
        issued_at.append(trio.current_time())
        issued = AUTHORITY.issue_web(request.csr, names=request.names, now_s=NOW_S)
        return WebCertificate(certificate=issued)

    async def main() -> None:
        nonlocal authority, reachable
        certificate = ClusterCertificate(["a.example"], issue, lambda: authority, Clock())
        async with trio.open_nursery() as nursery:
            await nursery.start(certificate.run)
            first = certificate.context()
            await trio.sleep(RENEW_S - 1)
            assert certificate.context() is first
            reachable = False
            await trio.sleep(3600)
            assert certificate.context() is first
            reachable = True
            await trio.sleep(120)
            assert len(issued_at) == 2
            authority = 2
            certificate.check_authority()
            await trio.testing.wait_all_tasks_blocked()
            assert len(issued_at) == 3
            assert certificate.context() is not first
            certificate.check_authority()
            await trio.sleep(120)
            assert len(issued_at) == 3
            authority, reachable = 3, False
            certificate.check_authority()
            await trio.sleep(1)
            reachable = True
            await trio.sleep(RETRY_S)
            assert len(issued_at) == 4
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_domains_cover_their_subdomains_and_networks_their_addresses() -> None:
    entries = [web_names.canonical(e) for e in ("S3.example", "192.0.2.0/24", "2001:db8::1")]
    allowed = ["s3.example", "*.s3.example", "A.S3.example", "192.0.2.9", "2001:db8::1", "::1"]
    others = ["example", "*.example", "xs3.example", "s3.example.org", "198.51.100.1", "::2"]
    assert [name for name in allowed + others if web_names.is_allowed(name, entries)] == allowed
    assert all(web_names.is_allowed(name, ()) for name in others)
    for entry in ("", "*.example", ".example", "a b", "192.0.2", "192.0.2.1/24"):
        with pytest.raises(Malformed):
            web_names.canonical(entry)
