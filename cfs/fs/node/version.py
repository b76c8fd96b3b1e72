"""Which version of the package this is; in a module of its own, for it takes a while to find."""

from importlib.metadata import version

VERSION = version("cfs")
