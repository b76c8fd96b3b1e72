"""The file of pending address changes."""

from types import SimpleNamespace

import pytest

from cfs.core.errors import Corrupt
from cfs.fs.membership import moves

MOVE = moves.Move(node_id=2, old=("a", 1), new=("b", 1))
GOLDEN = b'{"format":1,"moves":[{"node_id":2,"old":["a",1],"new":["b",1]}]}\n'


def test_the_file_has_golden_bytes_and_damage_is_reported():
    assert moves.encode((MOVE,)) == GOLDEN
    assert moves.decode(GOLDEN, "moves") == (MOVE,)
    with pytest.raises(Corrupt, match="repeat cfs node readdress"):
        moves.decode(GOLDEN[:-9], "moves")


@pytest.mark.parametrize(("host", "left"), [("a", (MOVE,)), ("b", ()), ("c", ())])
def test_a_move_applies_only_while_the_map_has_the_old_address(host, left):
    cluster_map = SimpleNamespace(nodes=[SimpleNamespace(node_id=2, host=host, port=1)])
    assert moves.pending([MOVE], cluster_map) == left
