#!/bin/sh
# Build and check the native engine.
#   build.sh install VENV   build the wheel into engine/target/wheels and install it
#   build.sh check          run rustfmt and clippy
#   build.sh format         reformat the sources
#   build.sh crates         print cargo's metadata on one line, then the crates that are linked in
set -eu
engine=$(dirname "$0")

# Prefer Debian's toolchain: another one on the PATH may be too old, or have different lints.
[ ! -x /usr/bin/cargo ] || PATH=/usr/bin:$PATH

case "${1:-}" in
install)
  venv=$(realpath "$2")
  cd "$engine"
  [ -d target ] || echo "building the native engine; the first build takes about two minutes"
  rm -rf target/wheels
  PATH=$PATH:$venv/bin "$venv/bin/maturin" build --quiet --release --compatibility linux \
    --auditwheel skip --interpreter "$(realpath "$venv/bin/python")"
  "$venv/bin/pip" install -qq --no-deps --no-index --force-reinstall target/wheels/*.whl
  ;;
check)
  cd "$engine"
  cargo fmt --check
  cargo clippy --quiet --release --locked -- --deny warnings
  ;;
crates)
  cd "$engine"
  host=$(rustc -vV | sed -n 's/^host: //p')
  cargo metadata --quiet --locked --format-version 1 --filter-platform "$host"
  cargo tree --quiet --locked --edges normal,no-proc-macro --prefix none
  ;;
format) cd "$engine" && cargo fmt ;;
*)
  echo "usage: $0 install VENV | crates | check | format" >&2
  exit 2
  ;;
esac
