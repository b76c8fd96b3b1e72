"""Tests that a policy whose variables are plain text is accepted unchanged, with a warning."""

import json

import pytest

from cfs.cli.commands.s3_users import read_policy
from cfs.fs.gateway.s3.minio.policies import bucket_policy, identity_document

HOME = "arn:aws:s3:::b/${aws:username}/*"
DENIAL = {"Effect": "Deny", "Action": ["s3:PutObject"], "Resource": [HOME]}


@pytest.mark.parametrize(
    ("version", "resource", "warns"),
    [
        ({}, HOME, True),
        ({"Version": "2008-10-17"}, HOME, True),
        ({"Version": "2012-10-17"}, HOME, False),
        ({}, "arn:aws:s3:::b/$x/*", False),
    ],
)
def test_only_variables_without_effect_cause_a_warning(version, resource, warns, capsys):
    document = {**version, "Statement": [DENIAL | {"Resource": resource}]}
    assert json.loads(read_policy("--policy", json.dumps(document))) == document
    assert ('"Version": "2012-10-17"' in capsys.readouterr().err) == warns


@pytest.mark.parametrize("version", [{}, {"Version": ""}])
def test_an_import_keeps_the_variables_that_minio_substitutes_without_a_version(version):
    named = identity_document({**version, "Statement": [DENIAL]}, "", pytest.fail)
    text = json.dumps({**version, "Statement": [DENIAL | {"Principal": {"AWS": ["*"]}}]})
    for imported in named, bucket_policy("b", text, pytest.fail).text:
        assert json.loads(imported)["Version"] == "2012-10-17"
