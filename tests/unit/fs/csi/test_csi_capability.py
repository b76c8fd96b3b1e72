"""Every part of a volume capability is applied or refused."""

import pytest

from cfs.core.errors import Malformed
from cfs.fs.csi import messages as m
from cfs.fs.csi.node.capability import parse

SHARED = m.AccessMode(m.Mode.MULTI_NODE_MULTI_WRITER)


def mounted(**fields):
    return m.VolumeCapability(mount=m.MountVolume(**fields), access_mode=SHARED)


@pytest.mark.parametrize(
    ("options", "flags"),
    [
        ((), set()),
        (("defaults", "nosuid,nodev,relatime"), set()),
        (("ro,noexec", "rw"), {"noexec"}),
        (("symfollow", "nosymfollow"), {"nosymfollow"}),
    ],
)
def test_the_later_of_two_options_wins(options, flags):
    assert parse(mounted(mount_flags=options)).flags == flags


@pytest.mark.parametrize(
    "capability",
    [
        None,
        m.VolumeCapability(mount=m.MountVolume()),
        m.VolumeCapability(block=m.Empty(), access_mode=SHARED),
        mounted(fs_type="ext4"),
        *(mounted(mount_flags=(flag,)) for flag in ("dev", "sync", "bind", "password=hidden")),
        *(mounted(volume_mount_group=group) for group in ("-1", "4294967295", "²", "9" * 5000)),
    ],
)
def test_what_cannot_be_applied_is_refused(capability):
    with pytest.raises(Malformed) as raised:
        parse(capability)
    assert "hidden" not in str(raised.value)
