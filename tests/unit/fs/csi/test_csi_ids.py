"""Volume and snapshot ids, which Kubernetes stores, and the driver's table of messages."""

import pytest

from cfs.core.errors import NotFound
from cfs.fs.csi import ids, messages
from cfs.net.grpc import codec


def test_the_forms_of_ids_are_fixed():
    assert ids.volume_id("default", "k8s", "pvc-1") == "default:k8s/pvc-1"
    assert ids.parse_volume("default:k8s/pvc-1") == (
        "default",
        "/kubernetes/k8s/claims/pvc-1/data",
        "k8s",
        "pvc-1",
    )
    assert ids.parse_volume("lab://a b/./c:d/") == ("lab", "/a b/c:d", "", "")
    assert ids.parse_volume("lab:/").path == "/"
    assert ids.parse_snapshot(ids.snapshot_id("lab", "k8s", "s")) == ("lab", "k8s", "s")
    assert ids.snapshot_id("lab", "k8s", "s") == "lab:k8s@s"


@pytest.mark.parametrize(
    "text", ["", "a", ":/a", "a:", "a:/b/../c", "..:/a", "a:k/..", "a:k/b/c", "a:k@s", "a:/\0"]
)
def test_no_volume_has_a_malformed_id(text):
    with pytest.raises(NotFound):
        ids.parse_volume(text)


def test_every_name_has_a_key_of_its_own():
    plain = "snapshot-0b5d3f0e-6a4c-4f0b-9d55-0c1f6f1f7a11"
    assert ids.key_of(plain) == plain
    assert ids.key_of("A") == "_559aead08264d5795d3909718cdd05abd49572e8"
    names = ["a", "A", "..", "a/b", "x" * 128, "ü", ids.key_of("A")]
    keys = {ids.parse_volume(ids.volume_id("v", "p", ids.key_of(name))).key for name in names}
    assert len(keys) == len(names)


def test_every_message_can_be_described_to_the_library():
    kinds = [k for k in codec.Message.__subclasses__() if k.__module__ == messages.__name__]
    assert len(kinds) > 40
    for kind in kinds:
        assert codec.decode(codec.encode(kind()), kind) == kind()
