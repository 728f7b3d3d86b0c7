"""An apt source on the lab hosts, with one package."""

from contextlib import contextmanager

PACKAGE = "docker-kbpg-test"
USE_LOCAL_SOURCE = """
mkdir -p /var/tmp/debs && cd /var/tmp/debs && : > Packages
echo 'deb [trusted=yes] file:/var/tmp/debs ./' > sources.list
echo 'Dir::Etc::SourceList "/var/tmp/debs/sources.list";
Dir::Etc::SourceParts "/dev/null";' > /etc/apt/apt.conf.d/99test
"""
OFFER_UPGRADE = rf"""
set -e; umask 022; cd /var/tmp/debs; mkdir -p root/DEBIAN
build() {{
  printf 'Package: {PACKAGE}\nVersion: %s\nArchitecture: all\nMaintainer: x\nDescription: x\n' $1 >root/DEBIAN/control
  dpkg-deb --build root test.deb
}}
build 1; dpkg -i test.deb
printf '#!/bin/sh\n%s\n' "$POSTINST" > root/DEBIAN/postinst; chmod 755 root/DEBIAN/postinst
build 2
cp root/DEBIAN/control Packages
printf 'Filename: ./test.deb\nSize: %s\nSHA256: %.64s\n' $(stat -c %s test.deb) "$(sha256sum test.deb)" >> Packages
apt-get update
"""
CLEAN_UP = f"dpkg --purge {PACKAGE}; rm -rf /var/tmp/debs /etc/apt/apt.conf.d/99test /run/reboot-required"


@contextmanager
def local_apt_source(cluster):
    cluster.everywhere(USE_LOCAL_SOURCE)
    try:
        yield
    finally:
        cluster.everywhere(CLEAN_UP)
