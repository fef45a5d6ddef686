#!/usr/bin/env bash
# The packages replace only the previous release, and go back only to it. The machine has private system directories.
# shellcheck source=crates/testing/e2e/tests/e2e/setup/laptop/lib.sh
. "$(dirname "$0")/lib.sh"

own=$("$SKIFF_BINARY" --version)
IFS=. read -r major minor _ <<<"${own##*+skiff-}"
previous=$major.$((minor - 1))
oldest=$major.$((minor - 2))

# Like the released packages, these have a prerm and no postrm.
build_stand_ins() { # build_stand_ins RELEASE
  printf '#!/bin/sh\necho skiff v1.37.1+skiff-%s.0\n' "$1" | install -D /dev/stdin "$1/usr/bin/skiff"
  printf '#!/bin/sh\n' | install -D /dev/stdin "$1/DEBIAN/prerm"
  printf 'Package: skiff\nVersion: %s.0\nArchitecture: all\nMaintainer: none\nDescription: none\n' "$1" >"$1/DEBIAN/control"
  dpkg-deb --build "$1" "$1.deb"

  rm -r "$1/DEBIAN"
  printf 'Name: skiff\nVersion: %s.0\nRelease: 1\nSummary: none\nLicense: none\n%%description\n%%files\n/usr/bin/skiff\n' "$1" >spec
  rpmbuild -bb --quiet --buildroot "$PWD/$1" --define "_topdir $PWD/rpm" --define "_dbpath $PWD/rpm" spec
  mv rpm/RPMS/*/*.rpm "$1.rpm"
}
build_stand_ins "$previous"
build_stand_ins "$oldest"

install_deb() { dpkg --no-triggers --install "$1"; }
install_deb "$oldest.deb"
refuses "upgrade to $previous first" install_deb "$state"/packages/*.deb
says "skiff-$oldest" /usr/bin/skiff --version

install_deb "$previous.deb"
install_deb "$state"/packages/*.deb
refuses "go back to $previous first" install_deb "$oldest.deb"
cmp /usr/bin/skiff "$SKIFF_BINARY"
says "install ok installed" dpkg --status skiff

# A service whose settings this release refuses keeps its binary, also while it is stopped.
add_refused_service() {
  mkdir -p /run/systemd/system /etc/systemd/system
  printf '[Service]\nExecStart="/usr/bin/skiff" "server" "--removed-flag"\n' >/etc/systemd/system/skiff-server.service
}
remove_service() { rm -r /run/systemd/system /etc/systemd/system/skiff-server.service; }

install_deb "$previous.deb"
add_refused_service
refuses "keeps its binary" install_deb "$state"/packages/*.deb
refuses "keeps its binary" dpkg --no-triggers --configure skiff
says "skiff-$previous" /usr/bin/skiff --version
remove_service
dpkg --no-triggers --configure skiff
cmp /usr/bin/skiff "$SKIFF_BINARY"
test -z "$(find /usr/bin -name '.skiff.*')"

install_deb "$previous.deb"
dpkg --no-triggers --purge skiff

install_rpm() { rpm --dbpath "$PWD/installed" --nodeps --upgrade "$1"; }
install_rpm "$oldest.rpm"
refuses "upgrade to $previous first" install_rpm "$state"/packages/*.rpm
says "skiff-$oldest" /usr/bin/skiff --version

install_rpm "$previous.rpm"
add_refused_service
# Depending on its version, rpm only warns when this script fails.
install_rpm "$state"/packages/*.rpm >upgrade.log 2>&1 || true
says "keeps its binary" cat upgrade.log
says "skiff-$previous" /usr/bin/skiff --version
remove_service
rpm --dbpath "$PWD/installed" --nodeps --reinstall "$state"/packages/*.rpm
cmp /usr/bin/skiff "$SKIFF_BINARY"
