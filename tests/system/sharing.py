"""The system test modules that share one cluster."""

TOGETHER = (
    "bindings",
    "containers",
    "contention",
    "data_interface",
    "locks",
    "moved_directories",
    "permissions",
    "programs",
    "races",
    "remount",
    "revival",
    "two_mounts",
    "workloads",
    "s3",
    "signals",
    "umount",
    "chattr",
    "credentials",
)
"""Test modules that leave the cluster's setup unchanged, and so run last on a shared cluster.

None of them revokes members or rotates the volume key.
"""


def position(module):
    """Return the place of a module, given by its path, on the shared cluster, or -1."""
    name = module.removeprefix("tests/system/test_").removesuffix(".py")
    return TOGETHER.index(name) if name in TOGETHER else -1
