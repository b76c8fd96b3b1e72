"""The entry point of the soak test, `python -m tests.soak`; see `tests.soak.command`."""

import sys

from tests.soak.command import main

sys.exit(main(sys.argv[1:]))
