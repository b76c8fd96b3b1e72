"""A fork server that runs `cfs` commands with all their modules already imported.

Imports dominate the time of a short command, and these tests run about a thousand. Each child runs
the command's real `main`, with its own arguments, output and exit code. The nodes and mounts that
it starts are ordinary processes.

Run as a program (`python -m tests.system.warm SOCKET`), it serves until its standard input ends.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path

from cfs.cli import main

START_S = 60


class Warm:
    """Starts the fork server and runs commands through it.

    The interpreter `options` and the `environment` can select another version's modules.
    """

    def __init__(self, *options, environment=None):
        self._directory = tempfile.TemporaryDirectory(prefix="warm")
        self._path = Path(self._directory.name) / "socket"
        args = (sys.executable, *options, "-m", "tests.system.warm", str(self._path))
        self._process = subprocess.Popen(
            args, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment
        )
        output = self._process.stdout
        assert select.select([output], [], [], START_S)[0], "the fork server did not start"
        assert output.read(1), "the fork server exited immediately"

    def run(self, args, *, timeout):
        """Run one command and return its completed process with text output.

        Raises subprocess.TimeoutExpired once it was killed.
        """
        command = ["cfs", *args]
        with (
            tempfile.TemporaryFile("w+") as out,
            tempfile.TemporaryFile("w+") as err,
            socket.socket(socket.AF_UNIX) as connection,
        ):
            connection.settimeout(timeout)
            connection.connect(str(self._path))
            request = json.dumps({"words": command, "in": str(Path.cwd())}).encode()
            socket.send_fds(connection, [request], [out.fileno(), err.fileno()])
            pid = int.from_bytes(connection.recv(4))
            try:
                status = connection.recv(1)
            except TimeoutError:
                os.kill(pid, signal.SIGKILL)
                raise subprocess.TimeoutExpired(command, timeout) from None
            output = []
            for file in (out, err):
                file.seek(0)
                output.append(file.read())
        return subprocess.CompletedProcess(command, status[0] if status else -1, *output)


def serve(path):
    """Accept commands on a Unix socket and run each in a forked child."""
    main.tree()
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen(64)
        os.write(1, b"\n")
        while listener in select.select([listener, 0], [], [])[0]:
            connection, _ = listener.accept()
            if os.fork() == 0:
                listener.close()
                _run_command(connection)
            connection.close()
            with contextlib.suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass


def _run_command(connection):
    """Run a `cfs` command received over a socket in this forked process; never returns."""
    status = 1
    try:
        message, files, *_ = socket.recv_fds(connection, 1 << 20, 2)
        request = json.loads(message)
        nothing = os.open(os.devnull, os.O_RDONLY)
        for number, file in enumerate((nothing, *files)):
            os.dup2(file, number)
            os.close(file)
        connection.sendall(os.getpid().to_bytes(4))
        os.chdir(request["in"])
        sys.argv = request["words"]
        main.main()
        status = 0
    except SystemExit as ended:
        status = ended.code or 0
    except BaseException:  # noqa: BLE001 - as the interpreter would
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        connection.sendall(bytes([status]))
        os._exit(0)


if __name__ == "__main__":
    serve(sys.argv[1])
