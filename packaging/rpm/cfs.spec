# The files are ready in the build root, and must stay identical to those of the Debian package.
%global __os_install_post %{nil}
%global _build_id_links none
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1

Name: cfs
Version: @VERSION@
Release: 1
Summary: Distributed POSIX file system
License: Apache-2.0
Packager: @MAINTAINER@
# The bundled libraries are private: they must neither be offered to other packages nor required.
AutoReqProv: no
Requires: fuse3
Requires: libc.so.6(GLIBC_@GLIBC@)(64bit), libgcc_s.so.1()(64bit), libstdc++.so.6()(64bit)
# The scripts below, and the upgrade agent.
Requires: coreutils, diffutils, findutils, tar
Recommends: ca-certificates, iproute

%description
CFS gives a group of Linux machines one coherent namespace that survives the
loss of disks and machines. Data is deduplicated, compressed, encrypted and
erasure-coded.

This package contains every role and its own Python runtime. Installing it
starts no service, and removing it deletes no data.

%files
%defattr(-,root,root,-)
/usr/bin/cfs
/usr/lib/cfs
/usr/lib/systemd/system/cfs-*
/usr/lib/sysusers.d/cfs.conf
/usr/sbin/*mount*.cfs
/usr/share/bash-completion/completions/cfs
/usr/share/cfs
/usr/share/fish/vendor_completions.d/cfs.fish
/usr/share/zsh/site-functions/_cfs
%doc /usr/share/doc/cfs
%doc /usr/share/man/man*/*
%license /usr/share/licenses/cfs

%pre
if [ -f /usr/lib/cfs/VERSION ] && [ -d /opt/cfs ]; then
  cp /usr/lib/cfs/VERSION /opt/cfs/.replaced
fi

# Until the end of an upgrade, /usr/lib/cfs still has the files of the old version too.
%posttrans
set -e
replaced=$(cat /opt/cfs/.replaced 2>/dev/null || true)
rm -f /opt/cfs/.replaced

@ACTIVATE@

# One transaction stops the units in order, so that a mount flushes before the local nodes stop.
%preun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
  systemctl stop 'cfs-*' || true
fi

%postun
set -e
[ "$1" = 0 ] || exit 0
removal=purge

@DEACTIVATE@
