"""The bucket client against a server that fails, and against SeaweedFS and MinIO."""

import gc
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from unittest import mock

import pytest
import trio

from cfs.cli.commands.up import free_port
from cfs.core.api.tier import Claim, Target
from cfs.core.errors import Corrupt, NotFound, Refused, Unavailable
from cfs.fs.bucket import client
from cfs.fs.bucket.client import Retries, S3Bucket
from cfs.fs.bucket.failures import translate
from cfs.fs.bucket.port import parse_url
from cfs.fs.recovery.format import MASTER_KEY, save_master_key
from cfs.fs.store.tier.downloads import Downloads
from cfs.fs.store.tier.link import Link
from cfs.fs.store.tier.objects import Objects
from tests.buckets.faulty import faulty_bucket
from tests.buckets.independent import minio, seaweedfs

QUICK = Retries(attempts=4, backoff_s=0.001)
DATA = bytes(range(256)) * 40


@pytest.fixture
def server():
    with faulty_bucket() as served:
        served.objects["a"] = DATA
        yield served


def check_contract(bucket):
    names = [f"many/{number:02}" for number in range(12)]
    for name in names:
        bucket.put(name, DATA)
    assert bucket.get(names[0]) == DATA
    assert bucket.get_range(names[0], 300, 50) == DATA[300:350]
    assert (bucket.size(names[0]), bucket.size("none")) == (len(DATA), None)
    assert [row.name for row in bucket.page("many", names[1], 7)] == names[2:9]
    assert bucket.create("owner", b"first") == bucket.create("owner", b"second") == b"first"
    for offset in (len(DATA) - 1, len(DATA) + 1):
        with pytest.raises(Corrupt):
            bucket.get_range(names[0], offset, 10)
    bucket.delete([names[0], "none"])
    assert [row.name for row in bucket.list_all("many")] == bucket.names("many") == names[1:]
    with pytest.raises(NotFound):
        bucket.get(names[0])


def test_the_contract_holds_with_short_pages(server):
    server.page_size = 3
    check_contract(server.client("some/prefix", retries=QUICK))


def test_an_error_does_not_keep_the_data_of_its_caller(server):
    """Each upload to a tier first asks for an object that does not exist."""

    def upload():
        data = memoryview(DATA)
        with suppress(NotFound):
            server.client().get("none")
        return weakref.ref(data)

    gc.disable()
    try:
        assert upload()() is None
    finally:
        gc.enable()


@pytest.mark.acceptance
@pytest.mark.parametrize("server", [seaweedfs, minio])
def test_the_contract_holds_on_an_independent_server(tmp_path, server):
    with server(tmp_path / "s3") as service:
        check_contract(service.client("some/prefix", checksums=True))
        with pytest.raises(Refused, match="rejects these credentials"):
            replace(service, secret="wrong").client().get("a")


@pytest.mark.parametrize(
    ("fault", "error", "message"),
    [
        ("throttle", Unavailable, "throttling"),
        ("too_many", Unavailable, "throttling"),
        ("error", Unavailable, "HTTP 500"),
        ("idle", Unavailable, "RequestTimeout"),
        ("unreachable", Unavailable, "cannot be reached"),
        ("cut", Unavailable, "cannot be reached"),
        ("short", Corrupt, "instead of 100"),
        ("wrong", Corrupt, "checksum"),
    ],
)
def test_a_fault_is_retried_within_the_budget_and_then_named(server, fault, error, message):
    bucket = server.client(retries=QUICK)
    server.fail(fault, 2)
    assert bucket.get_range("a", 0, 100, DATA.startswith) == DATA[:100]
    server.fail(fault)
    with pytest.raises(error, match=message):
        bucket.get_range("a", 0, 100, DATA.startswith)
    assert len(server.requests) <= 3 + QUICK.attempts


def test_a_stalled_request_times_out(server):
    server.fail("hang")
    with pytest.raises(Unavailable, match="timed out"):
        server.client(retries=Retries(attempts=1, request_s=0.05)).get("a")


@pytest.mark.slow
def test_a_slow_transfer_outlasts_the_timeout(server):
    """The HTTP library has its own clock, so the timeout is as long as a bound for a hang."""
    bucket, data = server.client(retries=Retries(attempts=1, request_s=10)), DATA * 100
    server.objects["down"], server.rate = data, len(data) // 11
    with ThreadPoolExecutor() as pool:
        upload = pool.submit(bucket.put, "up", data)
        assert bucket.get("down") == data
    upload.result()
    assert server.objects["up"] == data


def test_an_upload_stalls_quickly_on_a_fast_link_and_is_retried_patiently(server):
    bucket, data = server.client(retries=Retries(attempts=2, request_s=0.5)), bytes(1 << 20)
    bucket._is_fast, server.delay_s = True, 1.0
    with mock.patch.object(bucket, "_store", wraps=bucket._store) as attempts:
        server.fail("hang", 1, method="PUT")
        server.fail("slow", method="PUT")
        bucket.put("large", data)
    assert [call.args[1].upload_bytes for call in attempts.call_args_list][:2] == [0, len(data)]
    assert server.objects["large"] == data


def test_a_repeated_read_takes_the_result_of_its_abandoned_download(server):
    bucket, downloads = server.client(), Downloads()
    for _ in range(2):
        assert downloads.get("a", lambda: bucket.get("a")) == DATA
    downloads.claim("a")
    del server.objects["a"]
    for _ in range(2):  # a failure is not kept
        with pytest.raises(NotFound):
            downloads.get("a", lambda: bucket.get("a"))
    assert len(server.requests) == 3


def test_a_conditional_write_survives_a_lost_reply(server):
    server.fail("lost_reply", 1, method="PUT")
    assert server.client(retries=QUICK).create("new", b"mine") == b"mine"


def test_expired_credentials_are_renewed_or_named(server):
    fixed, renewing = server.client(), server.client(renew=lambda: server.account)
    server.key_id = "next-key"
    assert renewing.size("a") == len(DATA)
    with pytest.raises(Refused, match="expired") as refused:
        fixed.get("a")
    assert "private" not in str(refused.value)


@pytest.fixture
def named(server, monkeypatch):
    """Return a function that opens the bucket at a host name; the server is also the proxy."""
    for name in ("no_proxy", "NO_PROXY", "HTTP_PROXY", "ALL_PROXY", "all_proxy"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("http_proxy", server.endpoint)
    return lambda host: S3Bucket(
        "bucket", "prefix", replace(server.account, endpoint=f"http://{host}"), retries=QUICK
    )


@pytest.mark.parametrize(
    ("host", "refusal", "is_virtual_hosted"),
    [
        ("store.example", "SecondLevelDomainForbidden", True),
        ("store.example/", "PathStyleDomainForbidden", True),
        ("bucket.store.example", "AnyOtherCode", True),
        ("bucket.store.example", "", True),
        ("store.example", "", False),
        ("bucket.example", "", False),
    ],
)
def test_the_bucket_is_addressed_as_the_service_needs(
    server, named, host, refusal, is_virtual_hosted
):
    server.host_refusal = refusal
    assert named(host).size("none") is None  # the refusal of a HEAD request has no code
    bucket = named(host)
    check_contract(bucket)
    assert bucket.is_virtual_hosted == is_virtual_hosted
    assert server.objects["prefix/owner"] == b"first"


def test_a_refused_address_is_not_blamed_on_the_credentials(server, named):
    server.host_refusal = "AnyOtherCode"
    with pytest.raises(Refused, match=r"forbids .*AnyOtherCode.*BUCKET\.HOST"):
        named("store.example").get("a")
    server.host_refusal = "VirtualHostDomainRequired"
    with pytest.raises(Refused, match=r"a host name instead of 127\.0\.0\.1"):
        server.client().get("a")
    server.fail("denied")
    with pytest.raises(Refused, match="rejects these credentials"):
        named("bucket.store.example").get("a")


def test_a_closed_port_is_named(server):
    account = replace(server.account, endpoint=f"http://127.0.0.1:{free_port()}")
    with pytest.raises(Unavailable, match=r"127\.0\.0\.1:\d+ refuses connections"):
        S3Bucket("bucket", "", account, retries=QUICK).get("a")


def test_a_locked_bucket_gets_checksums_and_the_master_key_once(server):
    server.locked, bucket = True, server.client(retries=Retries(attempts=1))
    for _ in range(2):
        save_master_key(bucket, b"key")
    bucket.put("piece", DATA)
    assert (server.objects[MASTER_KEY], server.objects["piece"]) == (b"key", DATA)
    assert [key for method, key in server.requests if method == "PUT"].count("piece") == 1


def test_a_virtual_hosted_tier_waits_for_its_feature_level(server, named):
    class Inline:
        open = staticmethod(lambda *_: named("bucket.store.example"))

        async def run(self, function, *arguments):
            return function(*arguments)

    def claim(level):
        objects = Objects(Link(None, Inline(), lambda: level), bytes(16))
        return trio.run(objects.claim, Claim(target=Target(url="s3://bucket"), tier_id=b"t" * 8))

    with pytest.raises(Refused, match="virtual-hosted addresses requires feature level 9"):
        claim(8)
    assert claim(9) == b"t" * 8


def test_a_missing_bucket_is_not_a_missing_object(server):
    with pytest.raises(Refused, match="no such bucket"):
        S3Bucket("other", "", server.account).get("a")


@pytest.mark.parametrize(
    "change",
    [{"key_id": ""}, {"secret": ""}, {"endpoint": "a b"}, {"region": "a/b"}, {"token": "a\nb"}],
)
def test_an_unusable_account_never_reaches_the_library(server, monkeypatch, change):
    monkeypatch.setattr(client, "S3Store", lambda *_, **__: pytest.fail("the library was called"))
    with pytest.raises(Refused):
        S3Bucket("bucket", "", replace(server.account, **change))


def test_only_a_configured_metadata_service_is_passed_on(server, monkeypatch):
    seen = {}
    monkeypatch.setattr(client, "S3Store", lambda *_, **options: seen.update(options))
    S3Bucket("bucket", "", replace(server.account, key_id="", metadata_endpoint=server.endpoint))
    assert seen["metadata_endpoint"] == server.endpoint


@pytest.mark.parametrize("url", ["bucket", "s3://", "s3://a b/c", "s3://a/b//c", "s3://a/../b"])
def test_an_invalid_url_is_refused(url):
    with pytest.raises(Refused):
        parse_url(url)


def test_a_missing_iam_role_is_not_a_missing_object():
    error = OSError("GET /latest/meta-data/iam/security-credentials/ - status code: 404 Not Found")
    assert isinstance(translate(error, "s3://bucket", "a"), Unavailable)
