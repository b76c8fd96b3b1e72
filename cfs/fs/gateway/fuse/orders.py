"""The former location of `ControlRequest`, which scripts use to talk to a mount."""

from cfs.fs.gateway.fuse.control_requests import ControlRequest

__all__ = ["ControlRequest"]
