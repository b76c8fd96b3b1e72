"""Finds the key with which a command signs its requests to an S3 service.

The first of these applies:

1. the section `[default]` of the file that was named, or else of `~/.aws/credentials`;
2. if no file was named, `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and `AWS_SESSION_TOKEN`;
3. the profile `AWS_PROFILE`, in the file that was named or else in the files of the AWS CLI.

The AWS CLI starts at 2. Here a script whose environment holds another program's key has to keep the
key in its file, so only the file name `env` skips 1. No program is run and no service is asked.
"""

from __future__ import annotations

import os
from configparser import ConfigParser
from configparser import Error as ParseError
from dataclasses import dataclass, field
from pathlib import Path

import typer

from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.saved_text import read_secret

ENVIRONMENT = Path("env")
"""Stands for the environment, unless a file has this name."""
_CREDENTIALS, _CONFIG = "~/.aws/credentials", "~/.aws/config"
_ID, _SECRET, _TOKEN = "aws_access_key_id", "aws_secret_access_key", "aws_session_token"
_PROFILES = "AWS_PROFILE", "AWS_DEFAULT_PROFILE"
_CHOOSERS = _ID.upper(), *_PROFILES, "AWS_SHARED_CREDENTIALS_FILE"
_INDIRECT = "role_arn", "credential_process", "sso_session", "sso_start_url"


@dataclass(frozen=True, slots=True)
class Key:
    """An access key. One that the environment chose comes with the settings chosen beside it."""

    key_id: str = field(repr=False)
    secret: str = field(repr=False)
    token: str = field(repr=False)
    region: str = ""
    endpoint: str = ""
    ca_file: Path | None = None


def find_key(named: Path | None) -> Key:
    """Return the key to use, given the credentials file if any. Raises ConfigurationError."""
    if named == ENVIRONMENT and not named.is_file():
        return _from_environment(None)
    file = named or Path(_CREDENTIALS).expanduser()
    values = _section(file, "default")
    if not {_ID, _SECRET} <= values.keys():
        return _from_environment(named)
    if named is None and (variable := _overruled(values[_ID])):
        typer.echo(
            f"the S3 key is the default one of {file}; to follow {variable} instead, give "
            f"--s3-credentials {ENVIRONMENT}",
            err=True,
        )
    return Key(values[_ID], values[_SECRET], values.get(_TOKEN, ""))


def _overruled(key_id: str) -> str:
    """Return the variable with which the AWS CLI might choose another key than this one."""
    variable = next(filter(os.environ.get, _CHOOSERS), "")
    return "" if os.environ.get(variable) in {key_id, "default"} else variable


def _from_environment(named: Path | None) -> Key:
    profile = _variable(*_PROFILES) or "default"
    file = named or Path(_variable("AWS_SHARED_CREDENTIALS_FILE") or _CREDENTIALS).expanduser()
    config = Path(_variable("AWS_CONFIG_FILE") or _CONFIG).expanduser()
    configured = _section(config, profile if profile == "default" else f"profile {profile}")
    own = _section(file, profile)
    settings = configured | own
    if named is None and _variable(_ID.upper(), _SECRET.upper()):
        values = {name: _variable(name.upper()) for name in (_ID, _SECRET, _TOKEN)}
        if missing := [name.upper() for name in (_ID, _SECRET) if not values[name]]:
            raise ConfigurationError(f"the environment has half an S3 key; set {missing[0]} too")
    elif indirect := [name for name in _INDIRECT if name in settings]:
        raise ConfigurationError(
            f"the AWS profile {profile} uses {indirect[0]}, which cfs does not; export its key "
            "first: eval $(aws configure export-credentials --format env)"
        )
    else:
        values = own if named or _ID in own else configured
    if not (values.get(_ID) and values.get(_SECRET)):
        other = "" if named else ", or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        raise ConfigurationError(
            f"{file} holds no credentials: it needs a section [{profile}] with {_ID} and "
            f"{_SECRET}; name another with --s3-credentials{other}"
        )
    bundle = _variable("AWS_CA_BUNDLE") or settings.get("ca_bundle")
    return Key(
        values[_ID],
        values[_SECRET],
        values.get(_TOKEN, ""),
        region=_variable("AWS_REGION", "AWS_DEFAULT_REGION") or settings.get("region", ""),
        endpoint=settings.get("endpoint_url", ""),
        ca_file=Path(bundle).expanduser() if bundle else None,
    )


def _variable(*names: str) -> str:
    return next(filter(None, map(os.environ.get, names)), "")


def _section(file: Path, name: str) -> dict[str, str]:
    """Return a section of an AWS file; an empty one if it or the file is missing."""
    parser = ConfigParser(interpolation=None, default_section="")
    try:
        parser.read_string(read_secret(file.read_bytes()))
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except (OSError, ParseError) as error:
        # Another key must not silently take this file's place. A parser's error may quote a secret.
        fact = error.strerror if isinstance(error, OSError) else "it is not an INI file"
        raise ConfigurationError(
            f"{file} holds no credentials that can be read ({fact}); correct it, or name another "
            "with --s3-credentials"
        ) from None
    return dict(parser[name]) if parser.has_section(name) else {}
