#!/bin/sh
# Build and check the native engine.
#   build.sh install VENV   build the wheel into engine/target/wheels and install it
#   build.sh check [VENV]   run rustfmt and clippy
#   build.sh test [VENV]    run the unit tests and the fuzzer
#   build.sh format         reformat the sources
#   build.sh crates VENV TARGET
#                           print cargo's metadata on one line, then the crates that are linked in
#   build.sh cross VENV MACHINE SYSROOT
#                           compile for another architecture, whose standard library is in SYSROOT
set -eu
engine=$(dirname "$0")

# Prefer Debian's toolchain: another one on the PATH may be too old, or have different lints.
[ ! -x /usr/bin/cargo ] || PATH=/usr/bin:$PATH

venv=$(realpath "${2:-$engine/../.venv}")
cd "$engine"

# maturin sets these two. Cargo would compile PyO3 again whenever they differ.
if [ -x "$venv/bin/python" ]; then
  PYO3_PYTHON=$(realpath "$venv/bin/python")
  PYO3_ENVIRONMENT_SIGNATURE=$("$PYO3_PYTHON" -c \
    'import sys; print("cpython-%d.%d-64bit" % sys.version_info[:2])')
  export PYO3_PYTHON PYO3_ENVIRONMENT_SIGNATURE
fi

case "${1:-}" in
install)
  [ -d target ] || echo "building the native engine; the first build takes a few minutes"
  rm -rf target/wheels
  PATH=$PATH:$venv/bin "$venv/bin/maturin" build --quiet --release --compatibility linux \
    --auditwheel skip --interpreter "$PYO3_PYTHON"
  "$venv/bin/pip" install -qq --no-deps --no-index --force-reinstall target/wheels/*.whl
  ;;
check)
  cargo fmt --check
  cargo clippy --quiet --release --locked -- --deny warnings
  ;;
crates)
  cargo metadata --quiet --locked --format-version 1 --filter-platform "$3"
  cargo tree --quiet --locked --edges normal,no-proc-macro --prefix none --target "$3"
  ;;
cross)
  # Cargo applies these flags only to the target, and not to build scripts.
  CARGO_ENCODED_RUSTFLAGS=$(printf -- '--sysroot=%s\037-Clinker=%s-linux-gnu-gcc' "$4" "$3") \
    cargo build --quiet --release --locked --target "$3-unknown-linux-gnu"
  ;;
test) cargo test --quiet --release --locked ;;
format) cargo fmt ;;
*)
  echo "usage: $0 install VENV | check [VENV] | test [VENV] | crates | cross | format" >&2
  exit 2
  ;;
esac
