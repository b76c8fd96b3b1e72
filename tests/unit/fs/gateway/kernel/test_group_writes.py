"""The umask in directories that a group shares."""

import pytest

from cfs.fs.gateway.fuse.kernel.group_writes import widened


@pytest.mark.parametrize(
    ("umask", "directory", "applied"),
    [
        (0o022, 0o2777, 0o002),
        (0o027, 0o2770, 0o007),
        (0o077, 0o2777, 0o077),
        (0o022, 0o0777, 0o022),
        (0o022, 0o2755, 0o022),
        (0o022, 0o3777, 0o022),
    ],
)
def test_the_group_gains_only_what_it_could_take(umask, directory, applied):
    assert widened(umask, directory) == applied
