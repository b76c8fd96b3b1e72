"""Tests that values in headers and presigned URLs are signed and returned unchanged."""

import pytest
from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from tests.unit.fs.gateway.s3.served import ROOT, Served, http_request


def test_query_headers_of_a_version_2_url_are_signed(served: Served, bucket: str) -> None:
    s3 = served.client(signature_version="s3")
    parameters = {"Bucket": bucket, "Key": "a", "ContentType": "", "Metadata": {"a": "", "b": "1"}}
    url = s3.generate_presigned_url("put_object", parameters)
    for more in (
        "x-amz-meta-c=1",
        f"x-amz-copy-source={bucket}/b",
        "X-Amz-Meta-B=2&x-amz-meta-b=1",
    ):
        assert http_request(f"{url}&{more}", "PUT", b"x")[0] == 403, more
    assert http_request(url, "PUT", b"x")[0] == 200
    assert served.client().head_object(Bucket=bucket, Key="a")["Metadata"] == parameters["Metadata"]


@pytest.mark.parametrize("version", ["s3", "s3v4"])
@pytest.mark.parametrize(("name", "encoding"), [("größe", "latin-1"), ("Å 表", "utf-8")])
def test_a_presigned_url_can_set_a_non_ascii_download_name(
    served: Served, bucket: str, version: str, name: str, encoding: str
) -> None:
    s3, target = served.client(signature_version=version), {"Bucket": bucket, "Key": name}
    served.client().put_object(**target)
    disposition = f'attachment; filename="{name}.pdf"'
    url = s3.generate_presigned_url(
        "get_object", target | {"ResponseContentDisposition": disposition}
    )
    status, _, headers = http_request(url)
    assert status == 200
    assert headers["content-disposition"].encode("latin-1") == disposition.encode(encoding)


@pytest.mark.parametrize("name", ["voilà", "Å", "Åse", "日本語の入力"])
def test_utf_8_in_a_header_round_trips(served: Served, bucket: str, name: str) -> None:
    """UTF-8 text in an S3 object's header is returned unchanged.

    In Latin-1, the bytes 0x85 and 0xA0 are a line break and a space.
    """
    s3, target = served.client(), {"Bucket": bucket, "Key": "a"}
    disposition = f"attachment; filename={name}"
    s3.put_object(**target, ContentDisposition=disposition)
    headers = http_request(s3.generate_presigned_url("get_object", target))[2]
    assert headers["content-disposition"].encode("latin-1") == disposition.encode()


def put_presigned(served: Served, path: str, headers: dict[str, str], body: bytes = b"") -> int:
    """PUT an S3 object by a presigned URL with headers in its query string; return the status.

    The JavaScript SDK sends headers this way.
    """
    request = AWSRequest("PUT", f"{served.url}/{path}", params=headers)
    S3SigV4QueryAuth(Credentials(ROOT.access, ROOT.secret), "s3", "us-east-1").add_auth(request)
    return http_request(request.prepare().url, "PUT", body)[0]


def test_headers_in_a_presigned_url_take_effect(served: Served, bucket: str) -> None:
    s3, target = served.client(), {"Bucket": bucket, "Key": "ü"}
    empty_checksum = {"x-amz-checksum-crc32": "AAAAAA==", "x-amz-sdk-checksum-algorithm": "CRC32"}
    tagged = empty_checksum | {"x-amz-tagging": "a=b"}
    assert put_presigned(served, f"{bucket}/%C3%BC", tagged, b"kept") == 200
    assert s3.get_object_tagging(**target)["TagSet"] == [{"Key": "a", "Value": "b"}]
    assert put_presigned(served, f"{bucket}/%C3%BC", {"X-Amz-Write-Offset-Bytes": "4"}) == 501
    copied = {
        "x-amz-copy-source": f"{bucket}/%C3%BC",
        "x-amz-metadata-directive": "REPLACE",
        "x-amz-meta-a": "1",
    }
    assert put_presigned(served, f"{bucket}/copy", copied) == 200
    response = s3.get_object(Bucket=bucket, Key="copy")
    assert (response["Body"].read(), response["Metadata"]) == (b"kept", {"a": "1"})
