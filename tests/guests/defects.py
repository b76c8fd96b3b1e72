"""The defects of a deliberately broken release. This text is appended to its `cfs/__init__.py`.

A guest's /etc/defect selects one, so that a single package serves every scenario.
"""

import os
import sys
import threading
from pathlib import Path


def _break_storage(defect):
    import trio  # noqa: PLC0415

    from cfs.core.errors import Unavailable  # noqa: PLC0415
    from cfs.fs.store.service import StorageService  # noqa: PLC0415

    put = StorageService._put

    async def broken_put(*arguments):
        if defect == "errors":
            raise Unavailable("a deliberate defect")
        await trio.sleep(1.5)
        return await put(*arguments)

    if defect in ("errors", "slow"):
        StorageService._put = broken_put
    elif defect == "crash":
        timer = threading.Timer(20, os._exit, [1])
        timer.daemon = True
        timer.start()


def _apply(defect):
    if defect == "program" or (defect == "start" and "serve" in sys.argv):
        sys.exit("a deliberate defect")
    if defect == "mount" and "mount" in sys.argv:
        from cfs.fs.gateway.fuse.kernel.contents import Contents  # noqa: PLC0415

        Contents.write = lambda *_: 1 / 0
    if "serve" in sys.argv and "storage" in sys.argv:
        _break_storage(defect)


if Path("/etc/defect").exists():
    _apply(Path("/etc/defect").read_text().strip())
