"""Tests of S3 uploads from HTML forms, with POST policies as clients generate them."""

import base64
import hashlib
import hmac
import json
import re

import pytest
import urllib3

from tests.unit.fs.gateway.s3.served import ROOT

BODY = b"--x\r\n--" + bytes(range(256)) * 500
POOL = urllib3.PoolManager()


def send(url, fields, body=BODY, name="a.bin", behind=(), boundary=None):
    """Send a form as a browser does; return the status, error code and headers."""
    parts = [*fields.items(), ("file", (name, body, "text/x")), *behind]
    data, kind = urllib3.encode_multipart_formdata(parts, boundary)
    response = POOL.request("POST", url, body=data, headers={"Content-Type": kind}, redirect=False)
    code = re.search(rb"<Code>(\w+)", response.data)
    return response.status, code and code[1].decode(), response.headers


def test_a_presigned_form(s3, served, bucket):
    form = served.client(signature_version="s3v4").generate_presigned_post(
        bucket,
        "up/${filename}",
        {"x-amz-meta-who": "ann", "Content-Type": "image/x"},
        [
            {"x-amz-meta-who": "ann"},
            ["starts-with", "$Content-Type", "image/"],
            ["content-length-range", 2, len(BODY)],
        ],
    )
    url, fields = form["url"], form["fields"]
    assert send(url, fields, name=r"C:\photos\ü b.png", behind=[("more", "x")])[:2] == (204, None)
    response = s3.get_object(Bucket=bucket, Key="up/ü b.png")
    assert (response["Body"].read(), response["Metadata"]) == (BODY, {"who": "ann"})
    assert response["ContentType"] == "image/x"
    for changes, body, expected in (
        ({}, BODY + b"x", "EntityTooLarge"),
        ({}, b"x", "EntityTooSmall"),
        ({"key": "elsewhere"}, BODY, "AccessDenied"),
        ({"x-amz-meta-more": "1"}, BODY, "AccessDenied"),
        ({"x-amz-signature": "0" * 64}, BODY, "SignatureDoesNotMatch"),
        ({"x-amz-credential": "WHO/20300101/r/s3/aws4_request"}, BODY, "InvalidAccessKeyId"),
        ({"long": "x" * 30_000}, BODY, "MaxPostPreDataLengthExceeded"),
    ):
        assert send(url, fields | changes, body, name="no")[1] == expected
    assert [o["Key"] for o in s3.list_objects_v2(Bucket=bucket)["Contents"]] == ["up/ü b.png"]


def old_form(bucket, conditions=(), expiration="2100-01-01T00:00:00.000Z", **more):
    """Build the fields of an upload form with a version 2 signature."""
    policy = {"expiration": expiration, "conditions": [["starts-with", "$key", ""], *conditions]}
    text = base64.b64encode(json.dumps(policy | {"bucket": bucket}).encode())
    digest = hmac.new(ROOT.secret.encode(), text, hashlib.sha1).digest()
    signed = {"AWSAccessKeyId": ROOT.access, "policy": text, "signature": base64.b64encode(digest)}
    return {"key": "k", **signed, **more}


def test_a_key_condition_applies_after_filename_substitution(s3, served, bucket) -> None:
    conditions = [{"bucket": bucket}, ["starts-with", "$key", "up/cat"]]
    url, fields = f"{served.url}/{bucket}", old_form(bucket, conditions, key="up/${filename}")
    assert [send(url, fields, name=name)[0] for name in ("cat.png", "dog.png")] == [204, 403]
    assert [o["Key"] for o in s3.list_objects_v2(Bucket=bucket)["Contents"]] == ["up/cat.png"]


def test_the_form_selects_the_success_status_or_redirect(served, bucket):
    url = f"{served.url}/{bucket}"
    in_bucket = {"bucket": bucket}
    assert send(url, old_form(bucket, [in_bucket]))[0] == 204
    created = {"success_action_status": "201"}
    assert send(url, old_form(bucket, [in_bucket, created], **created))[0] == 201
    target = {"success_action_redirect": "http://a.example/done?x=1"}
    status, _, headers = send(url, old_form(bucket, [in_bucket, target], **target))
    assert status == 303
    assert headers["location"].startswith(f"http://a.example/done?x=1&bucket={bucket}&key=k&etag=")


@pytest.mark.parametrize(
    ("conditions", "expiration", "code"),
    [
        ([], "2100-01-01T00:00:00Z", "AccessDenied"),  # the bucket is a field, too
        ([{"bucket": "other"}], "2100-01-01T00:00:00Z", "AccessDenied"),
        ([{}], "2100-01-01T00:00:00Z", "InvalidPolicyDocument"),
        ([["content-length-range", 0]], "2100-01-01T00:00:00Z", "InvalidPolicyDocument"),
        ([], "2020-01-01T00:00:00Z", "AccessDenied"),
        ([], "soon", "InvalidPolicyDocument"),
    ],
)
def test_unmet_and_invalid_policies_are_refused(served, bucket, conditions, expiration, code):
    assert send(f"{served.url}/{bucket}", old_form(bucket, conditions, expiration))[1] == code


def test_forms_without_a_policy_or_a_file(served, bucket):
    url = f"{served.url}/{bucket}"
    assert send(url, {"key": "k"})[1] == "AccessDenied"
    data, kind = urllib3.encode_multipart_formdata({"key": "k"})
    response = POOL.request("POST", url, body=data, headers={"Content-Type": kind})
    assert b"MalformedPOSTRequest" in response.data
    assert b"InvalidRequest" in POOL.request("POST", url, body=b"x").data


@pytest.mark.parametrize("size", [0, 1, 65_536, 300_001])
def test_a_boundary_may_fall_at_any_offset(s3, served, bucket, size):
    body = (b"\r\n--bound" * (size // 9 + 1))[:size]
    url = f"{served.url}/{bucket}"
    assert send(url, old_form(bucket, [{"bucket": bucket}]), body, boundary="boundary")[0] == 204
    assert s3.get_object(Bucket=bucket, Key="k")["Body"].read() == body


def test_multiline_metadata_becomes_a_single_line_header(s3, served, bucket):
    fields = {"x-amz-meta-note": "one\r\ntwo", "x-amz-meta-a b": "x"}
    conditions = [{name: value} for name, value in fields.items()]
    form = s3.generate_presigned_post(bucket, "k", fields, conditions)
    assert send(form["url"], form["fields"])[0] == 204
    assert s3.get_object(Bucket=bucket, Key="k")["Metadata"] == {"note": "one two"}
