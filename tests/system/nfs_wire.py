"""Single RPC calls, for what a client library hides: transaction ids, verifiers and callbacks."""

import contextlib
import errno
import itertools
import socket
import struct

NFS, NFSACL, MOUNT, NLM = (100_003, 3), (100_227, 3), (100_005, 3), (100_021, 4)
GETATTR, SETATTR, LOOKUP, ACCESS, READ, WRITE, CREATE, MKDIR = 1, 2, 3, 4, 6, 7, 8, 9
REMOVE, RMDIR, RENAME, LINK, READDIR, READDIRPLUS, PATHCONF, COMMIT = 12, 13, 14, 15, 16, 17, 20, 21
NO_ATTRIBUTES = (0,) * 6
xids = itertools.count(1)


def pack(*values):
    """Encode integers as 32-bit words, and bytes as variable-length data."""
    return b"".join(
        struct.pack(">I", v) if isinstance(v, int) else pack(len(v)) + v + bytes(-len(v) % 4)
        for v in values
    )


def word(data, index=0):
    return struct.unpack_from(">I", data, 4 * index)[0]


def message(program, procedure, arguments, *, xid=None, uid=4001, groups=()):
    credential = pack(0, b"client", uid, uid, len(groups), *groups)
    return pack(xid or next(xids), 0, 2, *program, procedure, 1, credential, 0, b"") + arguments


class Wire(contextlib.AbstractContextManager):
    """A connection to a gateway."""

    def __init__(self, server, port=2049, *, udp=False, privileged=True):
        self._udp = udp
        self.socket = socket.socket(type=socket.SOCK_DGRAM if udp else socket.SOCK_STREAM)
        self.socket.settimeout(60)
        for own in range(200, 1024) if privileged else ():
            try:
                self.socket.bind(("", own))
                break
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
        self.socket.connect((server, port))

    def __exit__(self, *_error):
        self.socket.close()

    def exchange(self, data):
        """Send an ONC RPC call, and return the reply without the header before its status."""
        if self._udp:
            self.socket.send(data)
            return self.socket.recv(65_536)[20:]
        self.socket.sendall(pack(1 << 31 | len(data)) + data)
        with self.socket.makefile("rb") as stream:
            return stream.read(word(stream.read(4)) & ~(1 << 31))[20:]

    def call(self, program, procedure, *values, **header):
        reply = self.exchange(message(program, procedure, pack(*values), **header))
        assert word(reply) == 0, f"the call was not executed: {reply.hex()}"
        return reply[4:]

    def status(self, procedure, *values, **header):
        return word(self.call(NFS, procedure, *values, **header))

    def mount(self, path):
        return _handle(self.call(MOUNT, 1, path.encode()))

    def lookup(self, handle, *names):
        for name in names:
            handle = _handle(self.call(NFS, LOOKUP, handle, name))
        return handle


def _handle(results):
    assert (word(results), word(results, 1)) == (0, 32)
    return results[8:40]


@contextlib.contextmanager
def callbacks(address):
    """Simulate an NFS client's port mapper and lock manager, to receive lock callbacks.

    Yields a function that awaits one callback.
    """
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind((address, 111))
        sock.settimeout(60)

        def receive():
            while True:
                data, sender = sock.recvfrom(8192)
                if word(data, 3) == NLM[0]:
                    return sender[0], word(data, 5), data[40 + word(data, 7) :]
                sock.sendto(pack(word(data), 1, 0, 0, 0, 0, 111), sender)

        yield receive
