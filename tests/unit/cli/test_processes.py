import fcntl
import itertools
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from cfs.fs.node import processes
from tests.system.cluster import RELEASE_MOUNTS, until

SLEEPER = "import sys, time; time.sleep(60)"


@pytest.fixture
def sleeper(tmp_path):
    process = subprocess.Popen([sys.executable, "-c", SLEEPER, "serve", "--dir", str(tmp_path)])
    _wait_for_words(process.pid)
    yield process
    process.kill()
    process.wait()


def _wait_for_words(pid):
    """Wait until /proc shows a new process's command line, which lags behind exec."""
    deadline = time.monotonic() + 10
    while not Path(f"/proc/{pid}/cmdline").read_bytes():
        assert time.monotonic() < deadline, f"process {pid} shows no command line"
        time.sleep(0.001)


def test_no_process_is_found_without_a_pid_file(tmp_path, sleeper):
    assert processes.running(tmp_path) is None


def test_a_pid_file_is_valid_while_its_process_lives(tmp_path):
    processes.claim(tmp_path)
    assert processes.running(tmp_path) == os.getpid()


def test_a_reused_pid_is_not_mistaken_for_the_process(tmp_path, sleeper):
    (tmp_path / processes.PID_FILE).write_text(f"{sleeper.pid} 1\n")
    assert processes.running(tmp_path) is None


def test_an_unreadable_pid_file_falls_back_to_the_command_line(tmp_path, sleeper):
    (tmp_path / processes.PID_FILE).write_text("")
    assert processes.running(tmp_path) == sleeper.pid
    assert processes.stop(tmp_path, timeout_s=5)


def test_a_process_that_has_just_been_killed_is_awaited(tmp_path):
    script = "memory = b'x' * (256 << 20); print(flush=True); input()"  # its release takes time
    words = [sys.executable, "-c", script]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        (node := tmp_path / "meta1").mkdir()
        processes.claim(node, process.pid)
        process.kill()
        processes.wait_for_ending(tmp_path)
        assert processes.running(node) is None


STOPPER = """
import pathlib, sys, time
from cfs.fs.node import processes
processes.claim(pathlib.Path(sys.argv[1]))
processes.announce_stop(pathlib.Path(sys.argv[1]))
print(flush=True)
input()
time.sleep(0.3)
"""


def test_a_process_that_has_begun_to_stop_is_awaited(tmp_path):
    (node := tmp_path / "meta1").mkdir()
    words = [sys.executable, "-c", STOPPER, node]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        fields = subprocess.check_output(["cut", "-d", " ", "-f1", node / processes.PID_FILE])
        assert fields.split() == [b"%d" % process.pid]
        os.write(process.stdin.fileno(), b"\n")
        processes.wait_for_ending(tmp_path)
        assert processes.running(node) is None


def test_the_wait_ends_for_a_process_that_never_stops(tmp_path, monkeypatch):
    (node := tmp_path / "meta1").mkdir()
    processes.claim(node)
    processes.announce_stop(node)
    monkeypatch.setattr(processes, "_STOPPING_S", 0.2)
    began = time.monotonic()
    processes.wait_for_ending(tmp_path)
    assert time.monotonic() - began >= 0.2
    assert processes.running(node) == os.getpid()


def test_a_process_with_another_pending_signal_is_not_awaited(tmp_path, sleeper, monkeypatch):
    (node := tmp_path / "meta1").mkdir()
    processes.claim(node, sleeper.pid)
    sleeper.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, sleeper.pid, os.WSTOPPED)
    sleeper.send_signal(signal.SIGUSR1)
    monkeypatch.setattr(processes, "has_exited", lambda *_: pytest.fail("it is awaited"))
    processes.wait_for_ending(tmp_path)
    assert processes.running(node) == sleeper.pid


LINGERER = """
import ctypes, fcntl, signal, sys, threading
held = open(sys.argv[1], "w")
fcntl.flock(held, fcntl.LOCK_EX)
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
threading.Thread(target=lambda: sys.stdin.read() or ctypes.CDLL(None)._exit(0)).start()
print(flush=True)
signal.sigwait({signal.SIGTERM})
ctypes.CDLL(None).pthread_exit(0)
"""


def stop(node, _process):
    assert processes.stop(node, timeout_s=60)


def wait_after_the_main_thread_has_exited(node, process):
    process.terminate()
    until(lambda: not processes.alive(process.pid), seconds=60, what="the main thread exits")
    processes.wait_for_ending(node.parent)


@pytest.mark.parametrize("end", [stop, wait_after_the_main_thread_has_exited])
def test_an_exit_is_awaited_until_the_last_thread_has_released_files(tmp_path, monkeypatch, end):
    (node := tmp_path / "meta1").mkdir()
    words = [sys.executable, "-c", LINGERER, tmp_path / "lock"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        processes.claim(node, process.pid)
        assert not processes.lingers(process.pid)
        lingers, sightings = processes.lingers, itertools.count(1)

        def end_once_seen(pid):
            if (is_lingering := lingers(pid)) and next(sightings) > 2:
                process.stdin.close()
            return is_lingering

        monkeypatch.setattr(processes, "lingers", end_once_seen)
        monkeypatch.setattr(processes, "_LAST_THREADS_S", 60)
        end(node, process)
        with (tmp_path / "lock").open() as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_a_process_with_another_directory_at_the_same_path_is_not_the_node(tmp_path):
    script = f'{RELEASE_MOUNTS}; mount -t tmpfs tmpfs "$2" && echo mounted && read -r _'
    words = ["unshare", "--mount", "sh", "-c", script, "sh", "--dir", tmp_path]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as container:
        assert container.stdout.readline() == b"mounted\n"
        (tmp_path / processes.PID_FILE).write_text("")
        assert processes.running(tmp_path) is None
        processes.claim(tmp_path)


@pytest.mark.parametrize(("end", "tries"), [("kill -SEGV $$", 2), ("exit 1", 1)])
def test_a_process_killed_by_a_signal_at_startup_is_retried_once(tmp_path, monkeypatch, end, tries):
    program = tmp_path / "program"
    program.write_text(f"#!/bin/sh\necho begun >>{tmp_path}/begun\n{end}\n")
    program.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(program))
    with pytest.raises(processes.ProcessError):
        processes.start(["serve"], tmp_path / "node", tmp_path / "output")
    assert (tmp_path / "begun").read_text() == "begun\n" * tries


def test_a_node_takes_no_modules_from_where_it_is_started(tmp_path, monkeypatch):
    (tmp_path / "cfs").mkdir()
    (tmp_path / "cfs" / "__init__.py").write_text("raise SystemExit('the wrong program')")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(processes.ProcessError, match="cfs: "):
        processes.start(["serve", "meta", "--dir", str(tmp_path)], tmp_path, tmp_path / "output")


def test_the_last_output_line_is_returned_if_there_is_one(tmp_path):
    output = tmp_path / "output"
    assert processes.last_line(output) == "no message"
    output.write_text("begun\ncfs: no\n\n")
    assert processes.last_line(output) == "cfs: no"


ENDS = [
    ("processes.leave(at)", None),
    ("processes.leave(at, 'no room\\nat all')", "no room"),
    ("(at / processes.PID_FILE).unlink()", None),
    ("processes.announce_stop(at); processes.leave(at)", None),
    ("processes.announce_stop(at)", "its process was killed"),
    ("pass", "its process was killed"),
]


@pytest.mark.parametrize(("end", "expected"), ENDS)
def test_the_exit_outcome_is_recorded(tmp_path, end, expected):
    script = f"""
import sys
from pathlib import Path
from cfs.fs.node import processes
at = Path(sys.argv[1])
processes.claim(at)
assert processes.failure(at) is None
{end}
"""
    subprocess.run([sys.executable, "-c", script, tmp_path], check=True)
    assert processes.failure(tmp_path) == expected


HOLDER = """
import pathlib, sys
from cfs.fs.node import processes
processes.claim(pathlib.Path(sys.argv[1]), lock=True)
print(flush=True)
sys.stdin.read()
"""


def test_a_process_of_another_pid_namespace_keeps_its_pid_file(tmp_path):
    words, file = [sys.executable, "-c", HOLDER, tmp_path], tmp_path / processes.PID_FILE
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        processes.require_not_elsewhere(tmp_path)
        file.write_text(foreign := f"{holder.pid} 1\n")  # as another namespace sees it
        with pytest.raises(processes.ProcessError, match="another container"):
            processes.require_not_elsewhere(tmp_path)
        second = subprocess.run(words, input="", capture_output=True, text=True, check=False)
        assert "another container" in second.stderr
        assert file.read_text() == foreign
    processes.require_not_elsewhere(tmp_path)
    subprocess.run(words, input=b"", capture_output=True, check=True)
    assert file.read_text() != foreign
