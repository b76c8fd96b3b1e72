"""S3 clients in three volumes whose users have the same names and uids."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock
from urllib.parse import urlsplit

import pytest
from botocore import UNSIGNED
from botocore.exceptions import ClientError
from msgspec.structs import replace

from cfs.core.api.s3 import Access, Bucket
from cfs.core.api.volumes import Limits
from cfs.core.ids import ROOT_INO
from cfs.fs.client import sorted_names, volume_rates
from tests.unit.fs.gateway.s3.served import ANN, ROOT, http_request, serve
from tests.unit.fs.gateway.s3.test_forms import send
from tests.unit.fs.gateway.s3.test_settings import next_millisecond, sweep

RED, BLUE, SLOW = (replace(ROOT, access=name, volume=n) for n, name in enumerate("RBS", 1))
LINKED = Bucket(name="linked", path="/link", volume=1)
VOLUMES = {"red": Limits(), "blue": Limits(), "slow": Limits(operations_per_s=10)}


@pytest.fixture(scope="module")
def served():
    table = Access(keys=(ROOT, ANN, RED, BLUE, SLOW), buckets=(LINKED,), private=True)
    with serve(table=table, volumes=VOLUMES) as running:
        running.files.client.reaches_volumes = True
        for key in (ROOT, RED, BLUE):
            running.client(key).create_bucket(Bucket="photos")
            running.client(key).put_object(Bucket="photos", Key="who", Body=key.access)
        yield running


def code_of(function, **parameters):
    with pytest.raises(ClientError) as raised:
        function(**parameters)
    return raised.value.response["Error"]["Code"]


def test_urls_and_forms_work_in_the_volume_of_their_key(served):
    for version in ("s3", "s3v4"):
        style = {"addressing_style": "virtual"}
        red = served.client(RED, "http://s3.example", signature_version=version, s3=style)
        url = urlsplit(red.generate_presigned_url("get_object", {"Bucket": "photos", "Key": "who"}))
        answer = http_request(f"{served.url}{url.path}?{url.query}", headers={"Host": url.netloc})
        assert answer[:2] == (200, b"R")
    form = served.client(BLUE, signature_version="s3v4").generate_presigned_post("photos", "sent")
    for bucket, status in (("photos", 204), ("blue:photos", 204), ("red:photos", 404)):
        assert send(f"{served.url}/{bucket}", form["fields"], b"form")[0] == status
    assert served.do(served.files.read_file, "/.volumes/blue/photos/sent") == b"form"
    assert code_of(served.client().head_object, Bucket="photos", Key="sent") == "404"


def test_a_preflight_gets_the_rules_of_its_volume(served):
    red = served.client(RED, signature_version="s3v4")
    rules = [{"AllowedOrigins": ["https://red.example"], "AllowedMethods": ["GET"]}]
    red.put_bucket_cors(Bucket="photos", CORSConfiguration={"CORSRules": rules})
    signed = red.generate_presigned_url("get_object", {"Bucket": "photos", "Key": "who"})
    headers = {"Origin": "https://red.example", "Access-Control-Request-Method": "GET"}
    urls = (
        signed,
        *(f"{served.url}/{name}/who" for name in ("red:photos", "photos", "blue:photos")),
    )
    assert [http_request(url, "OPTIONS", None, headers)[0] for url in urls] == [200, 200, 403, 403]


def test_grants_stay_in_their_volume_and_strangers_learn_nothing(served):
    red = served.client(RED)
    red.create_bucket(Bucket="open", ACL="public-read")
    red.put_object(Bucket="open", Key="a", Body=b"for all", ACL="public-read")
    assert http_request(f"{served.url}/red:open/a")[:2] == (200, b"for all")
    assert code_of(served.client(BLUE).head_bucket, Bucket="open") == "404"
    assert code_of(served.client(signature_version=UNSIGNED).head_bucket, Bucket="open") == "404"
    assert code_of(red.put_bucket_acl, Bucket="open", GrantRead="id=ann") == "InvalidArgument"

    def answer(volume, rest, method):
        body = b"<Delete><Object><Key>who</Key></Object></Delete>" if method == "POST" else None
        status, text, _ = http_request(f"{served.url}/{volume}:photos{rest}", method, body)
        return status, re.sub(rb"<Resource>.*", b"", text)

    for request in (("", "GET"), ("/who", "GET"), ("?acl", "GET"), ("?delete", "POST")):
        # The bucket is closed, is missing, and has no volume.
        (same,) = {answer(volume, *request) for volume in ("red", "slow", "green")}
        assert same[0] == 403


@pytest.mark.parametrize(
    ("target", "reached"),
    [
        ("/photos", True),
        ("../../photos", True),
        ("../blue/photos", False),
        ("/.volumes/blue/photos", False),
    ],
)
def test_a_tenants_link_leads_no_bucket_out_of_its_volume(served, target, reached):
    root, red = served.do(served.files.walk, "/.volumes/red").ino, served.client(RED)
    served.do(served.files.symlink, root, b"link", target.encode())
    try:
        if reached:
            assert red.get_object(Bucket="linked", Key="who")["Body"].read() == b"R"
        else:
            assert code_of(red.get_object, Bucket="linked", Key="who") == "NoSuchBucket"
    finally:
        served.do(served.files.unlink, root, b"link")


def test_the_name_index_of_the_root_hides_the_volumes(served):
    entries = [(b".volumes", 5, 0o040000), (b"photos", 6, 0o040000)]
    reply = mock.AsyncMock(return_value=mock.Mock(entries=entries, next=b""))
    with mock.patch.object(served.files.client.session, "read", reply):
        page, _ = served.do(
            lambda: sorted_names.sorted_page(served.files, ROOT_INO, b"", quoted=False)
        )
    assert [listed.name for listed in page] == [b"photos"]


def test_lifecycle_rules_apply_in_their_volume(served):
    for key in (ROOT, RED, BLUE):
        served.client(key).put_object(Bucket="photos", Key="old", Body=b"x")
    rule = {"Status": "Enabled", "Expiration": {"Days": 1}, "Filter": {"Prefix": "old"}}
    served.client(BLUE).put_bucket_lifecycle_configuration(
        Bucket="photos", LifecycleConfiguration={"Rules": [rule]}
    )
    sweep(served, next_millisecond(), days=2)
    left = [
        served.client(key).list_objects_v2(Bucket="photos", Prefix="old")
        for key in (ROOT, RED, BLUE)
    ]
    assert [page["KeyCount"] for page in left] == [1, 1, 0]


def test_requests_over_the_limit_wait_and_then_are_refused(served, monkeypatch):
    url = served.client(SLOW).generate_presigned_url("list_buckets")
    began = time.monotonic()
    assert {http_request(url)[0] for _ in range(8)} == {200}
    assert time.monotonic() - began > 0.55
    monkeypatch.setattr(volume_rates, "WAITING_MAX", 1)
    with ThreadPoolExecutor(16) as pool:
        assert {answer[0] for answer in pool.map(http_request, [url] * 32)} == {200, 503}
