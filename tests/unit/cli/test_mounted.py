"""Selection of the default mount, and translation of paths on a mount."""

from types import SimpleNamespace

import pytest

from cfs.cli import mounted
from cfs.cli.mounted import KIND, default_mount, locate, related
from cfs.core.errors import Refused


@pytest.mark.parametrize(
    ("first", "other", "are"),
    [
        ("/", "/home", True),
        ("/home", "/home", True),
        ("/home/ann", "/home", True),
        ("/home", "/homes", False),
        ("/home/ann", "/home/bob", False),
    ],
)
def test_ancestor_and_descendant_paths_are_related(first, other, are):
    assert related(first, other) is related(other, first) is are


@pytest.mark.parametrize(
    ("points", "here", "expected"),
    [
        (["/cfs"], "/", "/cfs"),
        (["/cfs", "/tmp"], "/tmp", "/tmp"),
        ([], "/", "'cfs mount'"),
        (["/cfs", "/mnt"], "/", "mounted at /cfs, /mnt"),
    ],
)
def test_the_default_mount_is_the_current_or_the_only_one(monkeypatch, points, here, expected):
    table = [SimpleNamespace(point=point, kind=KIND, root="/", source="cfs:a") for point in points]
    monkeypatch.setattr(mounted, "mounts", lambda: table)
    monkeypatch.chdir(here)
    if expected.startswith("/"):
        assert str(default_mount()) == expected
    else:
        with pytest.raises(Refused, match=expected):
            default_mount()


@pytest.mark.parametrize(
    ("root", "source", "seen", "inside"),
    [
        ("/", "cfs:a", "/b/c", "/b/c"),
        ("/home", "cfs:a", "/home/b/c", "/home/b/c"),
        ("/", "cfs:a/deep/er", "/b/c", "/deep/er/b/c"),
        ("/home", "cfs:a/deep", "/home/b/c", "/deep/home/b/c"),
    ],
)
def test_bind_and_subdirectory_mounts_resolve_to_the_same_cfs_path(
    monkeypatch, tmp_path, root, source, seen, inside
):
    """Test that bind mounts and subdirectory mounts resolve to the same path in the cluster.

    A bind mount can expose part of a mount that itself exposes only a subdirectory.
    """
    table = [SimpleNamespace(point=str(tmp_path), kind=KIND, root=root, source=source)]
    monkeypatch.setattr(mounted, "mounts", lambda: table)
    place = locate(tmp_path / "b/c")
    assert (place.served, place.inside) == (seen, inside)
    assert place.at(inside) == tmp_path / "b/c"
    assert locate(tmp_path).at(inside) == tmp_path / "b/c"
