#!/bin/sh
# Usage: keycloak.sh DIRECTORY. Unpacks Keycloak there for its test. Neither Debian nor conda-forge
# has it, so Maven fetches its makers' distribution.
set -eu
version=26.4.0
sha256=9fe5f9213ecf83f24b53b27409f3e0f20e10edce36aaa0828778a57c80f07a87
[ "$(cat "$1/installed" 2>/dev/null)" != $version ] || exit 0
command -v mvn >/dev/null || sh packaging/packages.sh keycloak
echo "fetching: keycloak"
rm -rf "$1" && mkdir -p "$1" && cd "$1"
mvn -q -B dependency:copy -Dartifact=org.keycloak:keycloak-quarkus-dist:$version:tar.gz \
  -DoutputDirectory="$PWD"
archive=keycloak-quarkus-dist-$version.tar.gz
echo "$sha256  $archive" | sha256sum --check --quiet
tar -xzf $archive --strip-components=1 && rm $archive
echo $version >installed
