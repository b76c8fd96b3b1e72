"""A trash search stays below its path while the tree changes."""

import pytest

from cfs.cli.mount_calls import MountCalls
from cfs.fs.trash.calls import Place
from cfs.fs.trash.search import _subdirectories


def test_a_directory_that_became_a_link_is_not_searched(tmp_path):
    own, other = tmp_path / "own", tmp_path / "other"
    (own / "sub").mkdir(parents=True)
    other.mkdir()
    seen = own.stat()
    assert list(_subdirectories(Place(MountCalls(tmp_path), "/own"), seen)) == ["sub"]
    own.rename(tmp_path / "moved")
    own.symlink_to(other)
    with pytest.raises(NotADirectoryError):
        _subdirectories(Place(MountCalls(tmp_path), "/own"), seen)
    own.unlink()
    other.rename(own)
    with pytest.raises(OSError, match="replaced"):
        _subdirectories(Place(MountCalls(tmp_path), "/own"), seen)
