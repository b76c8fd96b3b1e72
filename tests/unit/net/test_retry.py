"""The shared loops that repeat a call."""

from types import SimpleNamespace

import pytest
import trio
import trio.testing

from cfs.core.errors import DeadlineExceeded, Refused, Unavailable
from cfs.net.retry import any_error, pages, retry


def run(main):
    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def failing(*errors):
    left = list(errors)

    async def call():
        if left:
            raise left.pop(0)
        return trio.current_time()

    return call


def test_transient_errors_are_reported_and_retried_after_a_pause():
    errors, seen = [Unavailable("down"), DeadlineExceeded("slow")], []
    assert run(lambda: retry(failing(*errors), pause_s=2, on_error=seen.append)) == 4
    assert seen == errors


def test_other_errors_are_retried_only_on_request():
    with pytest.raises(Refused):
        run(lambda: retry(failing(Refused("no")), pause_s=1))
    assert run(lambda: retry(failing(Refused("no")), pause_s=1, when=any_error)) == 1


def test_the_first_error_after_the_deadline_is_raised():
    call = failing(*(Unavailable(str(number)) for number in range(9)))
    with pytest.raises(Unavailable, match="3"):
        run(lambda: retry(call, pause_s=1, deadline=2.5))


@pytest.mark.parametrize(("first", "rows"), [(0, [0, 1, 2]), (2, [2])])
def test_pages_start_at_any_cursor_and_end_at_an_empty_one(first, rows):
    async def fetch(after):
        return SimpleNamespace(row=after, after=(after + 1) % 3)

    async def main():
        return [page.row async for page in pages(fetch, first)]

    assert run(main) == rows
