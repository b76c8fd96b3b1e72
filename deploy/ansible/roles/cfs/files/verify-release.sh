#!/bin/sh
# Usage: verify-release.sh KEY PACKAGE
# Checks a package against the signed checksums beside it. Needs only OpenSSL.
set -eu
key=$1
package=$2
sums=$(dirname "$package")/SHA256SUMS

if ! tr -d '\n' <"$sums.sig" | openssl base64 -d -A |
  openssl dgst -sha256 -verify "$key" -signature /dev/stdin "$sums"; then
  echo "$sums is not signed by $key: download the release again" >&2
  exit 1
fi
digest=$(openssl dgst -sha256 -r <"$package" | cut -d ' ' -f 1)
if ! grep -qxF "$digest  $(basename "$package")" "$sums"; then
  echo "$package does not match its signed checksum: download it again" >&2
  exit 1
fi
