"""The installed package version, in its own module because the lookup is slow."""

from importlib.metadata import version

VERSION = version("cfs")
