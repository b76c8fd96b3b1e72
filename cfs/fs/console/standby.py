"""Waits for the first connection to a listening socket, then becomes the console's server.

    python -I -S standby.py DESCRIPTOR LOG PROGRAM ARGUMENT...

It imports nothing of CFS, so a console that is never opened costs neither start-up time nor CPU.
It exits if the directory of the log is deleted.
"""

import os
import select
import sys

POLL_S = 30.0


def main() -> None:
    """Wait, then replace this process with the program, which inherits the socket."""
    descriptor, log, *command = sys.argv[1:]
    while not select.select([int(descriptor)], [], [], POLL_S)[0]:
        if not os.access(log.rpartition("/")[0], os.F_OK):
            return
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    os.dup2(output, sys.stdout.fileno())
    os.dup2(output, sys.stderr.fileno())
    os.execv(command[0], command)  # noqa: S606 - our own command


if __name__ == "__main__":
    main()
