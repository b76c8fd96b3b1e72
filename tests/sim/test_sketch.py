"""Linearizability checks on sampled bytes agree with checks on whole files."""

from hypothesis import given, settings
from hypothesis import strategies as st

from tests.sim.history import Op
from tests.sim.linear import explain
from tests.sim.models import file_step
from tests.sim.sketch import explain_file

DATA = st.binary(min_size=1, max_size=4)
CHANGES = st.one_of(
    st.tuples(st.just("write"), st.tuples(st.integers(0, 6), DATA)),
    st.tuples(st.just("append"), st.tuples(DATA)),
    st.tuples(st.just("truncate"), st.tuples(st.integers(0, 8))),
    st.tuples(st.just("replace"), st.tuples(DATA)),
)


@st.composite
def histories(draw):
    """Generate histories of concurrent writes and reads of a file, some not linearizable."""
    ops, state = [], b""
    for now in range(draw(st.integers(1, 8))):
        kind, args = draw(CHANGES)
        early, late = draw(st.floats(0, 2)), draw(st.floats(0, 2))
        op = Op(len(ops), "c", "f", kind, args, now - early, now + late, ("ok", None))
        op.optional = draw(st.booleans())
        ops.append(op)
        if not op.optional or draw(st.booleans()):
            state = file_step(state, op)
        if draw(st.booleans()):
            data = state if draw(st.integers(0, 5)) else draw(st.binary(max_size=8))
            ops.append(Op(len(ops), "c", "f", "read", (), now - early, now + late, ("ok", data)))
    return ops


@settings(max_examples=400, deadline=None)
@given(histories())
def test_sketch_search_agrees_with_full_search(ops):
    order = explain_file(ops)
    assert (order is None) == (explain(ops, b"", file_step) is None)
    state = b""
    for op in order or ():
        state = file_step(state, op)
        assert state is not None
