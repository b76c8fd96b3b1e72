"""Tests of detecting which callers the kernel retries after ESTALE."""

from __future__ import annotations

import os
import threading

from cfs.fs.gateway.fuse.kernel.retries import tries_again


def test_programs_retry_and_kernel_threads_do_not() -> None:
    ours, theirs = os.pipe()
    reading = threading.Thread(target=os.read, args=(ours, 1))
    reading.start()
    assert reading.native_id is not None
    assert tries_again(reading.native_id)
    os.write(theirs, b"x")
    reading.join()
    assert tries_again(0)
    assert not tries_again(2)  # kthreadd
