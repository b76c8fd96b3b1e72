"""The keeper: a small process that holds a mount's FUSE connection and restarts its daemon.

    python -I -S keeper.py SOCKET PID MODULE DIRECTORY MOUNTPOINT

The kernel aborts a connection when its last descriptor is closed, so the keeper holds one that it
never reads. It does not poll it either, because every request would wake it. It imports nothing of
CFS, which keeps it at a few MiB. `revival` is the daemon's side, and sends these messages:

    hold    the kernel's device number, whether it can resend, and the arguments that start a
            daemon, separated by NUL; with the daemon's descriptor of /dev/fuse, a clone of that,
            and the recovery log
    pause   let go of the connection, which is being handed over
    ending  start no further daemon; after a crash, only disconnect the mount
    end     let go of the connection, because the mount ends

A daemon that exits between `hold` and `pause` or `end` has crashed. The callers of the requests
that it had read cannot even be killed, so those requests are dealt with first. Linux 6.9 queues
them again. An older kernel fails them when the descriptor through which they were read is closed,
which is why each daemon gets a clone of its own.

A killed daemon *lingers*, with its descriptors open, while one of its threads waits in a cache
notification for a lock that such a request holds. On an older kernel the keeper then fails the
requests one by one, trying the numbers around the last one that the daemon read.

The end of a container kills both processes. With `STANDBY_VARIABLE` set, the keeper therefore
shares what it holds with processes in other containers; see `standby`.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import select
import signal
import socket
import struct
import sys
import time

MODULE = "cfs.cli.main"
VARIABLE = "CFS_KEEPER"
"""Tells a restarted daemon its socket, /dev/fuse, the recovery log and the time of the crash."""
HOLD, PAUSE, ENDING, END = b"hold", b"pause", b"ending", b"end"
STANDBY_VARIABLE = "CFS_KEEPER_STANDBY"
STANDBY_SOCKET = "keeper.sock"
STANDBYS_MAX = 16
NOTIFY_ACCESS = "CFS_NOTIFY_ACCESS"
"""Set to `all` by a systemd service that accepts notifications from all of its processes."""
CRASHES_MAX = 10
"""The keeper gives up after this many daemons in a row that served for less than `STABLE_S`."""
STABLE_S = 5.0
OUTAGE_S = 120.0
"""How long programs wait for a new daemon, which needs the cluster, before the mount is aborted."""
WATCH_S = 0.5
"""Interval for checking whether the daemon lingers; an ordinary exit is noticed at once."""
POLL_S = 0.05
THREADS_EXIT_S = 0.25
"""How long the threads of a killed daemon get to exit before it counts as lingering."""
SWEEP_STEP = 20_000
SWEEP_MAX = 100_000_000
"""How many request numbers are tried at a time and in all, in each direction."""
DRAIN_S = 30.0
NOTIFY_S = 0.5
"""The time for systemd to read a notification, which it ignores once the sender has exited."""
MESSAGE_BYTES_MAX = 1 << 16

_CLONE = 0x8004E500
"""FUSE_DEV_IOC_CLONE."""
_RESEND = 7
_REQUEST_BYTES_MAX = 2 << 20
_IN = struct.Struct("=IIQ")
_OUT = struct.Struct("=IiQ")


def in_service() -> bool:
    """Return whether this is a systemd service in which the keeper can name the main process."""
    return os.environ.get(NOTIFY_ACCESS) == "all" and bool(os.environ.get("NOTIFY_SOCKET"))


def command(link: socket.socket, pid: int, directory: str, mountpoint: str) -> list[str]:
    """Return the command line of a keeper, which must inherit `link`."""
    names = (str(link.fileno()), str(pid), MODULE, directory, mountpoint)
    return [sys.executable, "-I", "-S", __file__, *names]


def clone(device: int) -> int:
    """Open another descriptor of a FUSE connection, with its own list of unanswered requests."""
    other = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        fcntl.ioctl(other, _CLONE, struct.pack("=I", device))
    except OSError:
        os.close(other)
        raise
    return other


class Connection:
    """A FUSE connection that the keeper holds, as described by a `hold` message."""

    def __init__(self, words: list[bytes], descriptors: list[int]) -> None:
        self.words = words
        self.number, self.can_resend = words[0], words[1] == b"1"
        self.arguments = [os.fsdecode(word) for word in words[2:]]
        self.device, self.anchor, self.log = descriptors

    def is_mounted(self) -> bool:
        """Return whether the connection is alive and still has a mount in this namespace."""
        aborted = select.poll()
        aborted.register(self.anchor, 0)
        with open("/proc/self/mountinfo", "rb") as mounts:  # noqa: PTH123 - pathlib is large
            return not aborted.poll(0) and any(m.split()[2] == self.number for m in mounts)

    def close(self) -> None:
        """Close all descriptors."""
        for descriptor in self.descriptors():
            os.close(descriptor)

    def descriptors(self) -> tuple[int, int, int]:
        """Return the descriptors in the order of a `hold` message."""
        return self.device, self.anchor, self.log


class Standbys:
    """The processes that hold a copy of the connection. They connect to the client's directory.

    Each gets the daemon's pid and the words of `hold`, with its descriptors, or else `end`.
    """

    def __init__(self, directory: str) -> None:
        self._peers: list[socket.socket] = []
        self.listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        os.chdir(directory)  # the address of a socket is limited to 107 bytes
        hidden = f".{STANDBY_SOCKET}"
        with contextlib.suppress(FileNotFoundError):
            os.unlink(hidden)  # noqa: PTH108 - pathlib is large
        self.listener.bind(hidden)
        os.chmod(hidden, 0o600)  # noqa: PTH101
        self.listener.listen(STANDBYS_MAX)
        os.rename(hidden, STANDBY_SOCKET)  # noqa: PTH104

    def accept(self) -> None:
        """Admit a standby that has connected, in place of the oldest if there are too many."""
        self._peers.append(self.listener.accept()[0])
        self._peers[-1].setblocking(False)
        if len(self._peers) > STANDBYS_MAX:
            self._peers.pop(0).close()

    def share(self, pid: int, connection: Connection | None) -> None:
        """Send what the keeper holds now. A standby that does not take it is dropped."""
        for peer in tuple(self._peers):
            try:
                if connection is None:
                    peer.send(END)
                else:
                    message = b"\0".join((b"%d" % pid, *connection.words))
                    socket.send_fds(peer, [message], connection.descriptors())
            except OSError:
                self._peers.remove(peer)
                peer.close()


class Sweep:
    """Fails the unanswered requests of a lingering daemon, on a kernel that cannot resend them."""

    def __init__(self, pid: int, connection: Connection) -> None:
        self.pid = pid
        self._device = os.dup(connection.device)
        self._last = _IN.unpack(os.pread(connection.log, _IN.size, 0))[2]
        self._tried = 0

    def step(self) -> bool:
        """Try the next request numbers, which are even; return False when the sweep is over."""
        if not _lingers(self.pid) or self._tried >= SWEEP_MAX:
            os.close(self._device)
            return False
        for distance in range(2 * self._tried, 2 * (self._tried + SWEEP_STEP), 2):
            _fail(self._device, self._last + distance, errno.ECONNABORTED)
            if distance < self._last:
                _fail(self._device, self._last - distance, errno.ECONNABORTED)
        self._tried += SWEEP_STEP
        return True


class Keeper:
    """Watches one mount's daemon, and starts another whenever it crashes."""

    def __init__(
        self, link: socket.socket, pid: int, module: str, mountpoint: str, standbys: Standbys | None
    ) -> None:
        self._link, self._pid, self._module, self._mountpoint = link, pid, module, mountpoint
        self._standbys = standbys
        self._connection: Connection | None = None
        self._last_message = b""
        self._serving_since: float | None = None
        self._deadline = float("inf")
        self._crashes = 0
        self._died_at = 0.0
        self._dead: list[int] = []
        """The crashed daemons that may linger."""
        self._sweeps: list[Sweep] = []
        self._terminated = False

    def run(self) -> int:
        """Keep the mount until it ends; return the exit code for systemd."""
        signal.signal(signal.SIGTERM, self._terminate)
        while True:
            reason = self._watch()
            if self._connection is None:
                return self._leave(None)
            if reason := reason or self._reason_to_give_up(self._connection):
                break
            _say(f"the daemon of {self._mountpoint}, process {self._pid}, died; starting another")
            try:
                self._restart(self._connection)
            except OSError as error:
                reason = f"no daemon could be started: {error}"
                break
        _say(f"{self._mountpoint} is disconnected, because {reason}; mount it again")
        self._share(None)
        self._abort(self._connection)
        return self._leave(1)

    def _share(self, connection: Connection | None) -> None:
        if self._standbys is not None:
            self._standbys.share(self._pid, None if self._last_message == ENDING else connection)

    def _terminate(self, _number: int, _frame: object) -> None:
        self._terminated = True

    def _watch(self) -> str:
        """Follow the daemon's messages until it is gone; return why it was killed, if it was."""
        while True:
            starting = self._serving_since is None and self._connection is not None
            self._sweeps = [sweep for sweep in self._sweeps if sweep.step()]
            pause_s = POLL_S if starting or self._sweeps else WATCH_S
            if self._await_message(pause_s):
                if not self._receive():
                    return ""
            elif _state(self._pid) in {b"", b"Z"}:
                if not self._await_message(0):
                    return ""
            elif self._terminated and not starting and not in_service():
                sys.exit(0)  # a daemon that goes on starts another keeper
            elif starting and self._connection and (why := self._is_hopeless(self._connection)):
                if self._await_message(0):  # it has begun to serve since the last check
                    continue
                os.kill(self._pid, signal.SIGKILL)  # it has accepted no request yet
                return why

    def _await_message(self, timeout_s: float) -> bool:
        """Return whether the daemon has sent something; admit a standby that connects meanwhile."""
        waiting = select.poll()
        waiting.register(self._link, select.POLLIN)
        if self._standbys is not None:
            waiting.register(self._standbys.listener, select.POLLIN)
        ready = dict(waiting.poll(timeout_s * 1000))
        if self._standbys is not None and self._standbys.listener.fileno() in ready:
            self._standbys.accept()
            if self._connection is not None:
                self._share(self._connection)
        return self._link.fileno() in ready

    def _receive(self) -> bool:
        """Act on one message; return False if the daemon has closed the socket."""
        message, descriptors, _, _ = socket.recv_fds(self._link, MESSAGE_BYTES_MAX, 3)
        if not message:
            return False
        if self._connection is not None and message != ENDING:
            self._connection.close()
            self._connection = None
        self._last_message, *words = message.split(b"\0")
        if self._last_message == HOLD:
            for descriptor in descriptors:
                os.set_inheritable(descriptor, False)
            self._connection = Connection(words, descriptors)
            self._serving_since = time.monotonic()
        self._share(self._connection)
        return True

    def _is_hopeless(self, connection: Connection) -> str:
        """Return why a mount without a daemon is not worth waiting for, or an empty string."""
        if self._last_message == ENDING:
            return "its daemon was killed during shutdown"
        if self._terminated:
            return "its keeper was terminated"
        if not connection.is_mounted():
            return "it was unmounted or aborted while it had no daemon"
        if time.monotonic() > self._deadline:
            return f"no new daemon was ready within {OUTAGE_S:.0f} s"
        return ""

    def _reason_to_give_up(self, connection: Connection) -> str:
        """Count a crash, and return why no further daemon is started, or an empty string."""
        began = self._died_at = time.monotonic()
        time.sleep(POLL_S)  # whatever killed the daemon may be about to unmount
        while _lingers(self._pid) and time.monotonic() < began + THREADS_EXIT_S:
            time.sleep(POLL_S)
        code = _reap(self._pid)
        self._dead = [pid for pid in (*self._dead, self._pid) if _reap(pid) is None]
        self._dead = [pid for pid in self._dead if _lingers(pid)]
        if self._serving_since is not None:
            self._deadline = began + OUTAGE_S
            if began - self._serving_since >= STABLE_S:
                self._crashes = 0
        elif code in {0, -signal.SIGTERM}:
            return "its new daemon was terminated"
        self._crashes += 1
        if self._crashes >= CRASHES_MAX:
            return f"its daemon died {self._crashes} times in a row"
        return self._is_hopeless(connection)

    def _restart(self, connection: Connection) -> None:
        self._release_requests(connection)
        self._link.close()
        self._link, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        passed = (theirs.fileno(), connection.device, connection.log)
        with theirs:
            for descriptor in passed:
                os.set_inheritable(descriptor, True)
            self._pid = os.posix_spawn(
                sys.executable,
                [sys.executable, "-P", "-m", self._module, *connection.arguments],
                {**os.environ, VARIABLE: ",".join(map(str, (*passed, self._died_at)))},
                setsid=True,
            )
        self._serving_since = None
        self._share(connection)
        _name_main_process(self._pid)

    def _release_requests(self, connection: Connection) -> None:
        """Requeue or fail the requests that the dead daemon had read, and replace its device."""
        if connection.can_resend:
            os.write(connection.device, _OUT.pack(_OUT.size, _RESEND, 0))
        elif _lingers(self._pid):
            self._sweeps.append(Sweep(self._pid, connection))
        old, connection.device = connection.device, clone(connection.anchor)
        os.close(old)

    def _abort(self, connection: Connection) -> None:
        """Close the connection, after failing the requests for which dead daemons linger."""
        with contextlib.suppress(OSError):
            self._release_requests(connection)
        deadline = time.monotonic() + DRAIN_S
        while any(map(_lingers, (*self._dead, self._pid))) and time.monotonic() < deadline:
            self._sweeps = [sweep for sweep in self._sweeps if sweep.step()]
            try:
                request = os.read(connection.anchor, _REQUEST_BYTES_MAX)
            except BlockingIOError:
                time.sleep(POLL_S)
            except OSError:
                break
            else:
                _fail(connection.anchor, _IN.unpack_from(request)[2], errno.ENOTCONN)
        connection.close()

    def _leave(self, code: int | None) -> int:
        """In a service, pass the exit code of the daemon, this process's child, on to systemd."""
        if not in_service():
            return code or 0
        if code is None:
            if (code := _reap(self._pid, wait=True)) is None:
                return 0  # this keeper has replaced the daemon's parent
            code = abs(code)
        if self._last_message in {HOLD, ENDING, END}:  # otherwise another is the main process
            _name_main_process(os.getpid())
            time.sleep(NOTIFY_S)
        return code


def _fail(device: int, unique: int, number: int) -> None:
    with contextlib.suppress(OSError):  # there is no such request
        os.write(device, _OUT.pack(_OUT.size, -number, unique))


def _state(pid: int) -> bytes:
    """Return the state letter of a process's main thread; empty if the process is gone."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:  # noqa: PTH123 - pathlib is large
            return file.read().rpartition(b")")[2].split()[0]
    except (OSError, IndexError):
        return b""


def _lingers(pid: int) -> bool:
    """Return whether a killed process still has a thread that has not exited."""
    try:
        return len(os.listdir(f"/proc/{pid}/task")) > 1  # noqa: PTH208 - pathlib is large
    except OSError:
        return False


def _reap(pid: int, *, wait: bool = False) -> int | None:
    """Return the exit code of a child; None if it has not exited, or is another's child."""
    try:
        reaped, status = os.waitpid(pid, 0 if wait else os.WNOHANG)
    except ChildProcessError:
        return None
    return os.waitstatus_to_exitcode(status) if reaped else None


def _name_main_process(pid: int) -> None:
    if not in_service():
        return
    address = os.environ["NOTIFY_SOCKET"]
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as to:
        to.sendto(b"MAINPID=%d" % pid, "\0" + address[1:] if address[0] == "@" else address)


def _say(message: str) -> None:
    with contextlib.suppress(OSError):  # the terminal may be gone
        os.write(2, os.fsencode(f"cfs: {message}\n"))


def main() -> int:
    """Run the keeper with the process's arguments."""
    descriptor, pid, module, directory, mountpoint = sys.argv[1:]
    link = socket.socket(fileno=int(descriptor))
    link.set_inheritable(False)
    standbys = None
    if STANDBY_VARIABLE in os.environ:
        try:
            standbys = Standbys(directory)
        except OSError as error:
            _say(f"{mountpoint} has no standby: {directory}/{STANDBY_SOCKET}: {error.strerror}")
    os.chdir("/")
    return Keeper(link, int(pid), module, mountpoint, standbys).run()


if __name__ == "__main__":
    sys.exit(main())
