"""Private namespaces that last for a test, and in which it runs programs."""

import contextlib
import subprocess

from tests.system.cluster import RELEASE_MOUNTS, run

UNSHARE_MOUNTS = ("unshare", "--mount", "sh", "-c", f'{RELEASE_MOUNTS}; exec "$@"', "sh")
"""The words before a command that runs in a mount namespace without the mounts of other tests."""


def release_mounts_except(mount):
    """Return a shell command like `RELEASE_MOUNTS`, for a namespace that needs one mount."""
    others = f"findmnt -rn -t fuse.cfs -o TARGET | grep -vxF {mount}"
    return f"{others} | xargs -r umount -ilcn || true"


@contextlib.contextmanager
def namespaces(kinds, setup):
    """Yield a function like `run` that enters new namespaces, prepared by a shell script.

    `kinds` are options of unshare(1) besides `--mount`. With `--pid`, all processes end with the
    block.
    """
    inner = ["unshare", "--mount", *kinds]
    inner += ["--map-root-user"] if "--user" in kinds else []
    inner += ["--kill-child"] if "--pid" in kinds else []
    # The shell stays as process 1, to collect orphans. It reads its id from this machine's /proc.
    script = f"read -r pid _ </proc/self/stat\n{setup}\necho $pid\ncat\nexit"
    command = [*UNSHARE_MOUNTS, *inner, "sh", "-ec", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        enter = ("nsenter", f"--target={int(holder.stdout.readline())}", "--mount", *kinds)
        yield lambda *words, **options: run(*enter, *words, **{"timeout": 900, **options})
