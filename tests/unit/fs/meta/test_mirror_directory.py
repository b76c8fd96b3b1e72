"""Two processes never change one file of the mirror at the same time."""

from contextlib import closing

import pytest

from cfs.fs.meta.mirror.directory import RealMirrorDirectory


@pytest.mark.parametrize("create", [False, True])
def test_a_file_that_is_being_written_can_only_be_read(tmp_path, create):
    earlier, later = RealMirrorDirectory(tmp_path), RealMirrorDirectory(tmp_path)
    stuck = earlier.open("copy", create=True)
    stuck.write_at(0, [b"old"])
    with closing(later.open("copy", create=create)) as file:
        for change in (lambda: file.write_at(0, [b"new"]), lambda: file.truncate(0)):
            with pytest.raises(OSError, match="earlier process"):
                change()
        assert file.pread(0, 9) == b"old"
        stuck.close()
        file.write_at(0, [b"new"])
        assert file.pread(0, 9) == b"new"
