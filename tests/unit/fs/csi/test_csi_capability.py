"""Every part of a volume capability is applied or refused."""

import pytest

from cfs.core.errors import Malformed
from cfs.fs.csi import messages as m
from cfs.fs.csi.node.capability import Access, parse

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


ONCE, ONE_POD = m.Mode.SINGLE_NODE_MULTI_WRITER, m.Mode.SINGLE_NODE_SINGLE_WRITER
READERS, WRITERS = m.Mode.MULTI_NODE_READER_ONLY, m.Mode.MULTI_NODE_MULTI_WRITER


@pytest.mark.parametrize(
    ("passed", "recorded", "options", "limits"),
    [
        (WRITERS, (), "", ""),
        (READERS, (), "rw", "read_only"),
        (ONCE, (), "", "one_node"),
        (ONCE, (), "ro", "read_only one_node"),
        (ONE_POD, (), "", "one_node one_pod"),
        (m.Mode.SINGLE_NODE_WRITER, (), "", "one_node"),
        (m.Mode.SINGLE_NODE_READER_ONLY, (), "", "read_only one_node"),
        (m.Mode.MULTI_NODE_SINGLE_WRITER, (), "", "one_node"),
        (m.Mode.MULTI_NODE_SINGLE_WRITER, (), "ro", "read_only"),
        (READERS, (READERS, WRITERS), "", ""),
        (ONCE, (ONCE, WRITERS), "", ""),
        (READERS, (READERS, ONCE), "", "one_node"),
        (ONCE, (ONCE, READERS), "", "one_node"),
        (ONCE, (ONCE, READERS), "ro", "read_only"),
        # Another PersistentVolume for the same directory
        (READERS, (WRITERS, READERS), "", "read_only"),
        (ONCE, (READERS, WRITERS), "", "one_node"),
    ],
)
def test_the_limits_of_access_modes(passed, recorded, options, limits):
    mount = m.MountVolume(mount_flags=(options,))
    use = parse(m.VolumeCapability(mount=mount, access_mode=m.AccessMode(passed)))
    assert use.access(recorded) == Access(*(name in limits.split() for name in Access._fields))
