"""Machines for programs that expect to own their host, such as the kubelet.

A machine has its own mount, pid, IPC, UTS and cgroup namespaces, and its own /run, /var/lib and
/var/log. Machines share one network namespace, which has only a loopback interface. Their cgroups
are children of the caller's, so its limits apply. The global sysctls are read-only.

Three processes hold a machine: `hold` stays outside and removes the cgroups at the end, `unshare`
creates the namespaces, and `init` is their first process. The machine ends when the standard input
of `hold` closes, so it cannot outlive a test that is killed.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup")
KUBELET_SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}
"""The kubelet insists on these values, so it is shown files in place of the real settings."""
SPACES = ("--mount", "--ipc", "--uts", "--cgroup", "--net")
END_S = 120
MNT_DETACH = 2


class Machine:
    """A machine whose /var/lib and /var/log are in `state`, on the network of `beside` if given."""

    def __init__(self, name, state, environment, beside=None):
        self.name, self.state, self.environment = name, state, environment
        self._beside = beside
        self._holder = None
        self._pid = 0

    def boot(self):
        for part in ("lib", "log"):
            (self.state / part).mkdir(parents=True, exist_ok=True)
        network = f"/proc/{self._beside._pid}/ns/net" if self._beside else ""
        self._holder = subprocess.Popen(
            [sys.executable, "-I", __file__, "hold", self.state, self.name, network],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd="/",
            start_new_session=True,
        )
        assert self._holder.stdout.readline() == b"up\n", f"{self.name} did not boot"
        self._pid = int((self.state / "pid").read_text())

    def power_off(self):
        """Kill every process of the machine. Its mounts and /run vanish with them."""
        if self._holder is not None:
            holder, self._holder = self._holder, None
            holder.communicate(timeout=END_S + 10)
            assert not holder.returncode, f"processes of {self.name} have not ended"

    def command(self, *words):
        """Return the command line that runs a program on this machine."""
        cgroups = (self.state / "cgroups").read_text().split()
        enter = "".join(f"echo 0 >{group}/cgroup.procs && " for group in cgroups)
        spaces = (f"--target={self._pid}", *SPACES, f"--pid=/proc/{self._pid}/ns/pid_for_children")
        return ["sh", "-c", f'{enter}exec nsenter "$@"', "sh", *spaces, *map(str, words)]

    def run(self, *words, check=True, timeout=300, text=None):
        """Run a program with `text` as its input, and return the completed process."""
        done = subprocess.run(
            self.command(*words),
            env=self.environment,
            input=text or "",
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
        assert not (check and done.returncode), f"{words}: {done.stdout}{done.stderr}"
        return done

    def start(self, name, *words):
        """Start a program that runs until the machine ends, with its output in NAME.log."""
        with (self.state / "log" / f"{name}.log").open("ab") as log:
            subprocess.run(
                self.command("setsid", "--fork", *words),
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                timeout=60,
                check=True,
            )


def _hierarchies():
    """Return the directory name, the mount options and this process's path in each hierarchy."""
    rows = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    named = ((kind.removeprefix("name=") or "unified", kind, path[1:]) for _, kind, path in rows)
    return [row for row in named if (CGROUPS / row[0]).is_dir()]


def _hold(state, name, network):
    own = f"cfs-{name}-{os.getpid()}"
    groups = [CGROUPS / hierarchy / path / own for hierarchy, _, path in _hierarchies()]
    Path(state, "cgroups").write_text("\n".join(map(str, groups)))

    def enter():
        Path(state, "pid").write_text(str(os.getpid()))
        for group in groups:
            (group / "cgroup.procs").write_text("0")

    join = ("nsenter", f"--net={network}") if network else ()
    spaces = [space for space in SPACES if not (network and space == "--net")]
    unshare = ("unshare", *spaces, "--pid", "--kill-child", "--mount-proc")
    try:
        for group in groups:
            group.mkdir()
            for limit in ("cpuset.cpus", "cpuset.mems"):
                if "unified" not in group.parts and (group / limit).exists():
                    (group / limit).write_text((group.parent / limit).read_text())
        command = [*join, *unshare, sys.executable, "-I", __file__, "init", state, name]
        with subprocess.Popen(command, preexec_fn=enter) as machine:  # noqa: PLW1509 - no threads
            os.close(1)
            sys.stdin.buffer.read()
            machine.kill()
    finally:
        _remove(groups)


def _remove(groups):
    deadline = time.monotonic() + END_S
    while any(group.exists() for group in groups):
        assert time.monotonic() < deadline, f"{groups[0]} still has processes"
        for group in groups:
            for directory, _, _ in os.walk(group, topdown=False):
                with contextlib.suppress(OSError):
                    Path(directory).rmdir()
        time.sleep(0.1)


def _mount(*words):
    subprocess.run(["mount", "--no-mtab", *map(str, words)], check=True)


def _release_inherited_mounts():
    """Detach the copies of other tests' mounts, which would keep their daemons alive."""
    for line in reversed(Path("/proc/self/mountinfo").read_text().splitlines()):
        point = line.split()[4].encode().decode("unicode_escape").encode("latin-1")
        kind, source = line.partition(" - ")[2].split()[:2]
        if kind.startswith(("fuse", "nfs", "cifs", "nsfs")) or source.startswith("/dev/loop"):
            ctypes.CDLL(None).umount2(point, MNT_DETACH)


def _init(state, name):
    assert os.getpid() == 1, "these mounts must not change the host"
    _release_inherited_mounts()
    hierarchies = _hierarchies()
    ctypes.CDLL(None).umount2(b"/sys", MNT_DETACH)
    _mount("-t", "tmpfs", "tmpfs", "/run")  # hides the sockets of the host's services
    _mount("-t", "sysfs", "-o", "ro", "sysfs", "/sys")
    _mount("-t", "tmpfs", "tmpfs", CGROUPS)
    for hierarchy, kind, _ in hierarchies:
        (CGROUPS / hierarchy).mkdir()
        options = f"none,{kind}" if kind.startswith("name=") else kind
        _mount(*(("-tcgroup", "-o", options) if kind else ("-tcgroup2",)), "x", CGROUPS / hierarchy)
    for part in ("vm", "kernel", "fs"):
        _mount("-o", "bind,ro", f"/proc/sys/{part}", f"/proc/sys/{part}")
    for setting, value in KUBELET_SYSCTLS.items():
        shown = Path("/run", setting.replace("/", "."))
        shown.write_text(f"{value}\n")
        if Path("/proc/sys", setting).exists():
            _mount("-o", "bind,ro", shown, f"/proc/sys/{setting}")
    _mount("--bind", "/dev/null", "/dev/kmsg")
    for part in ("log", "lib"):
        _mount("--bind", Path(state, part), f"/var/{part}")
    _mount("--make-rshared", "/")  # unshare has made all private, so these are new peer groups
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["hostname", name], check=True)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reaps orphans
    print("up", flush=True)
    sys.stdin.buffer.read()


if __name__ == "__main__":
    {"hold": _hold, "init": _init}[sys.argv[1]](*sys.argv[2:])
