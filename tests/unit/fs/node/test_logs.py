"""Tests that a log which hangs stops no caller, and that a working one loses nothing."""

import logging
import subprocess
import sys
import threading

from cfs.fs.node import logs


class Disk(logging.Handler):
    def __init__(self):
        super().__init__()
        self.lines, self.works = [], threading.Event()

    def emit(self, record):
        assert self.works.wait(60)
        self.lines.append(record.getMessage())


def test_a_hung_log_keeps_what_fits_and_counts_the_rest(monkeypatch):
    monkeypatch.setattr(logs, "QUEUE_BYTES_MAX", 30)
    monkeypatch.setattr(logs, "FLUSH_S", 60)
    disk = Disk()
    log = logs.Background(disk)
    for number in range(100):
        log.handle(logging.makeLogRecord({"msg": f"{number:03}", "levelno": logging.INFO}))
    assert disk.lines == []
    disk.works.set()
    log.flush()
    *kept, loss = disk.lines
    assert kept == sorted(kept)
    assert len(kept) in (10, 11), "one may have left the queue"
    assert loss.endswith(f"event=log_lines_dropped count={100 - len(kept)}")


def test_a_process_and_its_child_log_everything_and_may_open_many_files():
    program = """if True:
        import os, resource
        from cfs.fs.node import logs, process
        logs.FLUSH_S = 60
        logs.configure(logs.LogSection())
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, 1000))
        process.allow_open_files()
        for _ in range(500):
            logs.logging.info("parent")
        if not os.fork():
            logs.logging.critical(resource.getrlimit(resource.RLIMIT_NOFILE))
            os._exit(0)
        os.wait()
        logs.logging.info("last")
    """
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert sorted(done.stderr.splitlines()) == [b"(1000, 1000)", b"last", *[b"parent"] * 500]
