"""What people write into headers and addresses is signed as they meant it, and comes back so."""

import pytest
from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from tests.unit.fs.gateway.s3.served import ROOT, Served, ask


def test_headers_stand_in_an_old_address_and_are_signed(served: Served, bucket: str) -> None:
    s3 = served.client(signature_version="s3")
    said = {"Bucket": bucket, "Key": "a", "ContentType": "", "Metadata": {"a": "", "b": "1"}}
    address = s3.generate_presigned_url("put_object", said)
    for more in (
        "x-amz-meta-c=1",
        f"x-amz-copy-source={bucket}/b",
        "X-Amz-Meta-B=2&x-amz-meta-b=1",
    ):
        assert ask(f"{address}&{more}", "PUT", b"x")[0] == 403, more
    assert ask(address, "PUT", b"x")[0] == 200
    assert served.client().head_object(Bucket=bucket, Key="a")["Metadata"] == said["Metadata"]


@pytest.mark.parametrize("version", ["s3", "s3v4"])
@pytest.mark.parametrize(("name", "encoding"), [("größe", "latin-1"), ("Å 表", "utf-8")])
def test_an_address_names_a_download_in_any_script(
    served: Served, bucket: str, version: str, name: str, encoding: str
) -> None:
    s3, here = served.client(signature_version=version), {"Bucket": bucket, "Key": name}
    served.client().put_object(**here)
    wish = f'attachment; filename="{name}.pdf"'
    address = s3.generate_presigned_url("get_object", here | {"ResponseContentDisposition": wish})
    status, _, headers = ask(address)
    assert status == 200
    assert headers["content-disposition"].encode("latin-1") == wish.encode(encoding)


@pytest.mark.parametrize("name", ["voilà", "Å", "Åse", "日本語の入力"])
def test_utf_8_in_a_header_comes_back_byte_for_byte(served: Served, bucket: str, name: str) -> None:
    """Read as Latin-1, the bytes 0x85 and 0xA0 are a line's end and a blank."""
    s3, here = served.client(), {"Bucket": bucket, "Key": "a"}
    wish = f"attachment; filename={name}"
    s3.put_object(**here, ContentDisposition=wish)
    headers = ask(s3.generate_presigned_url("get_object", here))[2]
    assert headers["content-disposition"].encode("latin-1") == wish.encode()


def put_by_address(served: Served, path: str, headers: dict[str, str], body: bytes = b"") -> int:
    """PUT with the headers in the query, where the SDK for JavaScript has them; give the status."""
    request = AWSRequest("PUT", f"{served.url}/{path}", params=headers)
    S3SigV4QueryAuth(Credentials(ROOT.access, ROOT.secret), "s3", "us-east-1").add_auth(request)
    return ask(request.prepare().url, "PUT", body)[0]


def test_headers_in_an_address_count(served: Served, bucket: str) -> None:
    s3, here = served.client(), {"Bucket": bucket, "Key": "ü"}
    of_nothing = {"x-amz-checksum-crc32": "AAAAAA==", "x-amz-sdk-checksum-algorithm": "CRC32"}
    tagged = of_nothing | {"x-amz-tagging": "a=b"}
    assert put_by_address(served, f"{bucket}/%C3%BC", tagged, b"kept") == 200
    assert s3.get_object_tagging(**here)["TagSet"] == [{"Key": "a", "Value": "b"}]
    assert put_by_address(served, f"{bucket}/%C3%BC", {"X-Amz-Write-Offset-Bytes": "4"}) == 501
    copied = {
        "x-amz-copy-source": f"{bucket}/%C3%BC", "x-amz-metadata-directive": "REPLACE",
        "x-amz-meta-a": "1",
    }  # fmt: skip
    assert put_by_address(served, f"{bucket}/copy", copied) == 200
    found = s3.get_object(Bucket=bucket, Key="copy")
    assert (found["Body"].read(), found["Metadata"]) == (b"kept", {"a": "1"})
