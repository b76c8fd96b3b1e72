#!/bin/sh
# Usage: conda-tool.sh NAME VERSION [PACKAGE]. Links a program that Debian 12 lacks into .venv/bin:
# that version from conda-forge or, without a conda client, the one in PATH.
set -eu
prefix=$PWD/.venv/tools/$1-$2
program=$prefix/bin/$1
if [ ! -x "$program" ]; then
  if client=$(command -v micromamba || command -v conda); then
    echo "fetching: $1"
    "$client" create -q -y -p "$prefix" --override-channels -c conda-forge "${3:-$1}=$2" >/dev/null
  elif ! program=$(command -v "$1"); then
    echo "$1 is missing: install $1 $2, or micromamba to fetch it from conda-forge" >&2
    exit 1
  fi
fi
[ "$program" -ef ".venv/bin/$1" ] || ln -sf "$program" ".venv/bin/$1"
