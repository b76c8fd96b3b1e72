"""A debug bundle contains no secrets."""

import pytest

from cfs.cli.commands.debug import redact

LINE = b"MIGHAgEAMBMGByqGSM49AgEGCCqGSM49"


@pytest.mark.parametrize(
    "secret",
    [
        b"-----BEGIN PRIVATE KEY-----\n" + LINE + b"\n-----END PRIVATE KEY-----",
        b"-----BEGIN EC PRIVATE KEY-----\n" + LINE + b"\n" + LINE,  # the log ends here
        b"cfs1." + LINE,
        b"cfs2." + LINE,
        LINE * 7,
    ],
)
def test_secrets_are_redacted(secret):
    redacted = redact(b"before " + secret)
    assert redacted.startswith(b"before ")
    assert LINE not in redacted
