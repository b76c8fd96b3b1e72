"""Tests that a log which hangs stops no caller, and that a working one loses nothing."""

import logging
import subprocess
import sys
import threading

from cfs.fs.node import logs


class Disk(logging.Handler):
    def __init__(self):
        super().__init__()
        self.lines, self.writes, self.works = [], 0, threading.Event()

    def emit(self, record):
        assert self.works.wait(60)
        self.writes += 1
        self.lines += record.getMessage().splitlines()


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
    assert 10 <= len(kept) <= 20, "one batch may have left the queue"
    assert loss.endswith(f"event=log_lines_dropped count={100 - len(kept)}")


def test_frequent_lines_share_one_write_and_precede_a_later_event(monkeypatch):
    monkeypatch.setattr(logs, "BATCH_S", 600)
    monkeypatch.setattr(logs, "WAIT_S", 60)
    disk = Disk()
    disk.works.set()
    log = logs.Background(disk)
    for number in range(100):
        log.add(str(number))
    assert disk.lines == []
    log.handle(logging.makeLogRecord({"msg": "event", "levelno": logging.INFO}))
    assert (disk.lines, disk.writes) == ([*map(str, range(100)), "event"], 1)


def test_a_frequent_line_reads_like_any_other_and_is_written_at_the_exit():
    program = """if True:
        from cfs.fs.node import logs
        logs.BATCH_S = 600
        logs.FLUSH_S = 60
        logs.configure(logs.LogSection())
        for log in (logs.LOG.info, logs.LOG.frequent):
            log("request", path='/a b="c"\\\\\\nlevel=error', plain="/a\\\\b", ms=0.5)
    """
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    (stamp, ordinary), (later, frequent) = (x.split(b" ", 1) for x in done.stderr.splitlines())
    assert frequent == ordinary
    assert stamp[:12] == later[:12] == b"timestamp=20"


def test_a_process_and_its_child_log_everything_and_may_open_many_files():
    program = """if True:
        import os, resource, warnings
        from cfs.fs.node import logs, process
        warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # since Python 3.12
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
