"""`cfs up` gives a withdrawn S3 right to nobody, and shows no chosen secret."""

import msgspec
import pytest

from cfs.cli import up_key
from cfs.core.api import admin
from cfs.core.errors import NotFound, Refused
from cfs.fs.node.configuration import ConfigurationError

CHOSEN = admin.S3Secret(access="mine", secret="a long secret")
RENEWED = admin.S3Secret(access="mine", secret="another secret")
LIMITS = [{"policy": "{}"}, {"expires_ms": 1}, {"enabled": False}, {"grants": {"b": "read"}}]
LIMITS += [{"uid": 65534, "user": "nobody"}, {"volume": "red"}, {"s3_user": True}]


@pytest.fixture
def keys(tmp_path, monkeypatch):
    """The keys of a cluster, by access key."""
    rows = {}

    def call(_directory, request):
        if isinstance(request, admin.S3KeyList):
            return admin.S3Keys(keys=tuple(rows.values()))
        if isinstance(request, admin.S3KeyRemove):
            if rows.pop(request.access, None) is None:
                raise NotFound
            return None
        key = admin.S3Secret(access="MADE", secret="made up")
        key = request if isinstance(request, admin.S3KeyImport) else key
        if key.access in rows or key.access == "refused":
            raise Refused
        rows[key.access] = admin.S3KeyRow(
            access=key.access, secret=key.secret, grants={}, created_ms=0,
            **up_key.identity_of("", ""),
        )  # fmt: skip
        return key

    (tmp_path / "admin").mkdir()
    monkeypatch.setattr(up_key, "call_admin", call)
    return rows


def test_a_chosen_key_replaces_the_earlier_one_and_is_never_shown(tmp_path, keys):
    for _ in range(2):
        assert "secret key made up" in up_key.connection_hint(tmp_path, "url", None)
    for key in (CHOSEN, RENEWED):
        for wanted in (key, key, None, None):
            assert key.secret not in up_key.connection_hint(tmp_path, "url", wanted)
        assert [row.secret for row in keys.values()] == [key.secret]


@pytest.mark.parametrize("limit", LIMITS)
def test_the_limits_of_a_chosen_key_stay(tmp_path, keys, limit):
    up_key.connection_hint(tmp_path, "url", CHOSEN)
    limited = keys["mine"] = msgspec.structs.replace(keys["mine"], **limit)
    assert "access key mine" in up_key.connection_hint(tmp_path, "url", CHOSEN)
    with pytest.raises(Refused, match="has limits"):
        up_key.connection_hint(tmp_path, "url", RENEWED)
    assert keys == {"mine": limited}
    keys.clear()  # as the message advises
    assert "access key mine" in up_key.connection_hint(tmp_path, "url", RENEWED)


@pytest.mark.parametrize("wanted", [None, CHOSEN])
def test_a_removed_key_stays_removed(tmp_path, keys, wanted):
    up_key.connection_hint(tmp_path, "url", wanted)
    keys.clear()
    assert "is not in the cluster" in up_key.connection_hint(tmp_path, "url", wanted)
    assert not keys


@pytest.mark.parametrize("is_kept", [False, True])
def test_a_restore_adds_no_chosen_key(tmp_path, keys, is_kept):
    if is_kept:
        up_key.call_admin(None, admin.S3KeyImport(access="mine", secret="x", user="", uid=0, gid=0))
    up_key.withhold(tmp_path, CHOSEN)
    assert (tmp_path / up_key.FILE).exists() != is_kept
    if not is_kept:
        assert "is not in the cluster" in up_key.connection_hint(tmp_path, "url", CHOSEN)
        assert not keys


def test_an_unusable_key_leaves_the_working_one(tmp_path, keys, monkeypatch):
    up_key.connection_hint(tmp_path, "url", CHOSEN)
    with pytest.raises(Refused):
        up_key.connection_hint(tmp_path, "url", admin.S3Secret(access="refused", secret="x" * 8))
    assert list(keys) == ["mine"]
    monkeypatch.setenv(up_key.ACCESS_VARIABLE, "mine")
    monkeypatch.setenv(up_key.SECRET_VARIABLE, "short")
    with pytest.raises(ConfigurationError, match="8 to 128"):
        up_key.requested()
    monkeypatch.setenv(up_key.SECRET_VARIABLE, CHOSEN.secret)
    assert up_key.requested() == CHOSEN
