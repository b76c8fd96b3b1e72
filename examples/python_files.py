"""Use the low-level `Files` interface: `python examples/python_files.py CLIENT_DIRECTORY`.

CLIENT_DIRECTORY is a client's directory from `cfs node join`. Most programs should use the simpler
`cfs.connect` instead; see docs/python.md.
"""

import sys
from pathlib import Path

import trio

from cfs.fs.node.client_node import open_files


async def main(directory: Path) -> None:
    async with open_files(directory) as files:
        await files.make_directories("/examples")
        await files.write_file("/examples/hello", b"written without a mount\n", sync=True)
        for entry in await files.list_directory("/examples"):
            print(entry.name.decode(), (await files.walk("/examples/" + entry.name.decode())).size)
        print((await files.read_file("/examples/hello")).decode(), end="")


if __name__ == "__main__":
    trio.run(main, Path(sys.argv[1]))
