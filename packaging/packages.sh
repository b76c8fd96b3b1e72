#!/bin/sh
# Install the Debian packages that CFS needs. `check` adds Rust's linters, `test` the test tools,
# `guests` the container tools for tests/guests, and `acceptance` the large programs of the
# acceptance tests. `dist` adds the packaging tools, `cross` those for the other architecture, and
# `network` the programs of `make bench-network`. Prints nothing if all are installed. Uses sudo
# when not root.
set -eu
packages="python3 python3-venv python3-dev gcc pkg-config libfuse3-dev fuse3"
# The engine needs Rust 1.85, which Debian 12 packages under other names than later releases.
# Other distributions may have only an older one, so a toolchain from rustup is accepted there.
if grep -qs '^VERSION_CODENAME=bookworm' /etc/os-release; then
  packages="$packages ca-certificates rustc-web cargo-web"
  [ "${1:-}" = check ] && packages="$packages rust-web-clippy rustfmt-web"
elif [ -x /usr/bin/cargo ] || ! command -v cargo >/dev/null; then
  packages="$packages ca-certificates rustc cargo"
  [ "${1:-}" = check ] && packages="$packages rust-clippy rustfmt"
fi
[ "${1:-}" = test ] && packages="$packages git make tar rsync acl attr ccache sqlite3 dbench strace e2fsprogs mount iproute2 nftables xfsprogs btrfs-progs rclone restic s3cmd awscli s3fs"
[ "${1:-}" = guests ] && packages="$packages git iproute2 mmdebstrap nftables systemd-container"
case "${1:-}" in dist | guests | test) packages="$packages git openssl patchelf" ;; esac
case "${1:-}" in dist | guests) packages="$packages rpm" ;; esac
if [ "${1:-}" = cross ]; then
  case $(uname -m) in
    aarch64) packages="gcc-x86-64-linux-gnu libc6-dev-amd64-cross qemu-user" ;;
    *) packages="gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user" ;;
  esac
fi
[ "${1:-}" = network ] && packages="fio iperf3 iproute2 iputils-ping nftables postgresql vde-switch vde-wirefilter"
[ "${1:-}" = keycloak ] && packages=maven
[ "${1:-}" = lintian ] && packages=lintian
[ "${1:-}" = acceptance ] && packages="firefox-esr podman skopeo postgresql runc stress-ng libacl1-dev"
[ "${1:-}" = test ] && packages="$packages chromium cpio util-linux-extra"
samba="samba samba-vfs-modules libnss-wrapper smbclient"
[ "${1:-}" = test ] && packages="$packages $samba python3-samba libnfs-utils"
[ "${1:-}" = guests ] && packages="$packages $samba samba-testsuite user-mode-linux kmod rpcbind nfs-common cifs-utils nfs-ganesha nfs-ganesha-vfs acl rsync sqlite3"
[ "${1:-}" = guests ] && packages="$packages qemu-system-x86 busybox-static xz-utils"
[ "${1:-}" = guests ] && packages="$packages winbind libnss-winbind samba-ad-dc samba-ad-provision samba-dsdb-modules krb5-user keyutils"
case "${1:-}" in deploy | guests) packages="$packages ansible-core dpkg-dev openssh-client openssl" ;; esac
as_root=""
[ "$(id -u)" -eq 0 ] || as_root=sudo

# Extract only the two Prometheus programs, because installing the package would start a service.
if [ "${1:-}" = test ] && ! command -v promtool >/dev/null && [ ! -x .venv/bin/promtool ]; then
  echo "fetching: prometheus"
  fetched=$(mktemp -d)
  # Debian 13 has promtool in a package of its own.
  fetch() {
    promtool=$(apt-cache search --names-only '^promtool$' | cut -d' ' -f1)
    # shellcheck disable=SC2086
    (cd "$fetched" && apt-get download -qq -o APT::Sandbox::User=root prometheus $promtool)
  }
  fetch 2>/dev/null || { $as_root apt-get update -qq && fetch; }
  for deb in "$fetched"/*.deb; do dpkg-deb --extract "$deb" "$fetched/root"; done
  mv "$fetched/root/usr/bin/prometheus" "$fetched/root/usr/bin/promtool" .venv/bin
  rm -r "$fetched"
fi

need=""
for package in $packages; do
  dpkg-query -W -f='${Status}' "$package" 2>/dev/null | grep -q "ok installed" || need="$need $package"
done
[ -n "$need" ] || exit 0
echo "installing:$need"

# The tests start their own servers, so those installed here must run neither now nor after a boot.
services=""
for package in $need; do
  case $package in
    samba) services="$services smbd nmbd samba-ad-dc" ;;
    rpcbind | nfs-ganesha | postgresql | winbind) services="$services $package" ;;
    user-mode-linux) services="$services uml-utilities" ;;
    nfs-common) services="$services nfs-client.target" ;;
  esac
done
policy=/usr/sbin/policy-rc.d
if [ -n "$services" ] && [ ! -e $policy ]; then
  trap '$as_root rm -f $policy' EXIT
  trap 'exit 1' HUP INT TERM
  printf '#!/bin/sh\nexit 101\n' | $as_root tee $policy >/dev/null
  $as_root chmod 755 $policy
fi
$as_root apt-get update -qq
# shellcheck disable=SC2086
$as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $need >/dev/null
if [ -n "$services" ] && [ -d /run/systemd/system ]; then
  # shellcheck disable=SC2086
  $as_root systemctl disable --quiet $services
fi
