"""Every mount option is applied or refused."""

from pathlib import Path

import pytest

from cfs.cli import mount_options
from cfs.cli.commands import mount_helper
from cfs.cli.mount_options import Options, Startup, View, parse
from cfs.core.errors import Refused
from cfs.fs.node.daemons import Daemon
from cfs.fs.node.quantity import ConfigurationError


@pytest.mark.parametrize(
    ("text", "view", "startup"),
    [
        ("", View(), Startup()),
        ("defaults,rw,_netdev,nofail,noauto,x-a.b=c,comment=b,allow_other", View(), Startup()),
        ("root-squash,read-only", View(root_squash=True, read_only=True), Startup()),
        ("ro,rw,noatime,relatime,suid,nosuid,noexec,exec", View(), Startup()),
        (
            "nodiratime,noatime,exclusive,dev",
            View(noatime=True, exclusive=True, dev=True),
            Startup(),
        ),
        ('subdir="a,b *",noexec', View(subdir="a,b *"), Startup(noexec=True)),
        ("nosymfollow,wait=0,seal", View(), Startup(nosymfollow=True, wait_s=0, seal=True)),
        ("wait=5m", View(), Startup(wait_s=300)),
    ],
)
def test_options_are_applied(text, view, startup):
    assert parse(text) == Options(view=view, startup=startup)


@pytest.mark.parametrize(
    "option",
    [
        "sync",
        "dirsync",
        "strictatime",
        "nodiratime",
        "lazytime",
        "mand",
        "uid=5",
        "user_id=5",
        "rootsquash",
        "root_squash=0",
        "ro=1",
        "context=a",
        "bind",
    ],
)
def test_other_options_are_refused_unless_the_mount_is_sloppy(option):
    with pytest.raises(ConfigurationError, match=f"option {option} is not supported"):
        parse(f"rw,{option}")
    assert parse(f"rw,{option}", sloppy=True).ignored == (option,)


@pytest.mark.parametrize("option", ["subdir", "subdir=", "metrics=", "wait=soon", "wait=-1"])
def test_a_bad_value_is_refused(option):
    with pytest.raises(ConfigurationError):
        parse(option, sloppy=True)


def test_allow_other_is_refused_where_it_would_not_hold():
    with pytest.raises(ConfigurationError, match="user_allow_other"):
        parse("allow_other", others=False)


def test_startup_options_reach_the_daemon_through_the_environment(monkeypatch):
    startup = Startup(wait_s=7, seal=True, noexec=True, nosymfollow=True)
    monkeypatch.setenv(mount_options.VARIABLE, startup.encode())
    assert mount_options.startup_from_environment() == startup
    monkeypatch.setenv(mount_options.VARIABLE, "root_squash")  # a remount would lose it
    with pytest.raises(ConfigurationError, match="takes only"):
        mount_options.startup_from_environment()


@pytest.mark.parametrize(
    ("options", "refused"),
    [
        ("ro,noexec,subdir=/a/,user_id=0,group_id=0,default_permissions,allow_other", ""),
        ("rw", "rw"),
        ("ro,exclusive,noatime", "noatime, exclusive"),
        ("ro,subdir=b", "subdir"),
        ("ro,no_root_squash", "no_root_squash"),
    ],
)
def test_a_remount_cannot_change_the_options_of_the_daemon(monkeypatch, options, refused):
    arguments = ["mount", "--foreground", "--read-only", "--root-squash", "--subdir", "a", "/m"]
    daemon = Daemon(pid=0, mountpoint="/m", directory=Path("/c"), arguments=arguments)
    monkeypatch.setattr(mount_helper, "daemons", lambda _: [daemon])
    if refused:
        with pytest.raises(Refused, match=f"cannot apply {refused};"):
            mount_helper.mount_helper("cfs:a", Path("/m"), [f"remount,{options}"], fake=True)
    else:
        mount_helper.mount_helper("cfs:a", Path("/m"), [f"remount,{options}"], fake=True)
