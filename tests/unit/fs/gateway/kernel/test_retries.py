"""Tests of detecting which callers the kernel retries after ESTALE."""

from __future__ import annotations

import os
import threading

from cfs.fs.gateway.fuse.kernel.retries import retries_estale


def test_programs_retry_and_kernel_threads_do_not() -> None:
    ours, theirs = os.pipe()
    reading = threading.Thread(target=os.read, args=(ours, 1))
    reading.start()
    assert reading.native_id is not None
    assert retries_estale(reading.native_id)
    os.write(theirs, b"x")
    reading.join()
    assert retries_estale(0)
    assert not retries_estale(2)  # kthreadd
