"""A standby keeps its copy of a connection exactly as long as a revival could use it."""

import os
import select

import pytest

from cfs.fs.gateway.fuse.kernel import keeper
from cfs.fs.gateway.fuse.kernel.standby import Standby


class Scene:
    """A keeper's side in this process. The write end of a pipe stands for the connection."""

    def __init__(self, directory):
        self.directory, self.standby = directory, Standby(directory, directory / "mnt")
        self.pipe, end = os.pipe()
        self.standbys = keeper.Standbys(str(directory))
        self.standby.watch(0)
        self.standbys.accept()
        connection = keeper.Connection([b"0:77", b"1", b"mount"], [end, os.dup(end), os.dup(end)])
        self.standbys.share(41, connection)
        connection.close()
        self.standby.watch(1)

    def kill_keeper(self):
        for open_socket in (self.standbys.listener, *self.standbys._peers):
            open_socket.close()

    def is_held(self):
        self.standby.watch(0)
        return not select.select([self.pipe], [], [], 0)[0]


@pytest.fixture
def scene(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    scene = Scene(tmp_path)
    yield scene
    scene.kill_keeper()
    scene.standby.close()
    os.close(scene.pipe)


def test_the_copy_outlives_the_keeper(scene):
    scene.kill_keeper()
    assert scene.is_held()
    assert (scene.standby.has_keeper, scene.standby.pid) == (False, 41)
    assert scene.standby.connection.arguments == ["mount"]


def test_the_copy_is_closed_when_the_keeper_lets_go(scene):
    scene.standbys.share(41, None)
    scene.kill_keeper()
    assert not scene.is_held()


def test_the_copy_is_closed_if_a_later_keeper_has_come_and_gone(scene):
    scene.kill_keeper()
    keeper.Standbys(str(scene.directory)).listener.close()
    assert not scene.is_held()


def test_a_keeper_outlives_its_standby(scene):
    scene.standby.close()
    scene.standbys.share(41, None)
    assert scene.standbys._peers == []
