"""`cfs up` leaves the disks and the nodes of other clusters alone."""

import shutil

import pytest

from cfs.cli import up_disks, up_state
from cfs.core.errors import Refused


def node(directory, text=""):
    directory.mkdir(parents=True)
    (directory / "cfs.toml").write_text(text)
    return directory


@pytest.mark.parametrize("disk", ["disk", "../../elsewhere"])
def test_a_copy_is_refused_while_its_original_has_the_same_disks(tmp_path, disk):
    state, copy = tmp_path / "state", tmp_path / "copy"
    node(state / "admin")
    node(state / "storage1", f'[storage]\ndisks = ["{disk}"]\n')
    up_state.note_place(state)
    shutil.copytree(state, copy)
    up_state.require_no_original(state)
    if disk != "disk":
        with pytest.raises(Refused, match="would delete its newer files"):
            up_state.require_no_original(copy)
        shutil.rmtree(state)
    up_state.require_no_original(copy)


def test_an_installed_cluster_is_refused(tmp_path):
    node(tmp_path / "meta1")
    up_state.require_not_installed(tmp_path)
    node(tmp_path / "meta")
    with pytest.raises(Refused, match="installed cluster"):
        up_state.require_not_installed(tmp_path)


def test_no_cluster_is_created_among_the_nodes_of_another(tmp_path):
    (node(tmp_path / "meta1") / "identity").touch()  # an interrupted first run
    up_state.require_no_clash(tmp_path)
    (node(tmp_path / "meta2") / "identity").touch()
    with pytest.raises(Refused, match="meta1 and admin are missing"):
        up_state.require_no_clash(tmp_path)


def test_the_master_key_stays_off_the_data_disks(tmp_path):
    disks = [tmp_path / "a", tmp_path / "b"]
    up_disks.require_apart(tmp_path, disks)
    up_disks.require_apart(disks[0] / ".state", disks[:1])
    with pytest.raises(Refused, match="master key"):
        up_disks.require_apart(disks[1] / ".state", disks)
