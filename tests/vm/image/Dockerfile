# QEMU, and the root file system of its guest: Debian with systemd, AppArmor and ufw, but without Docker.
ARG DEBIAN
FROM ${DEBIAN} AS guest
ENV DEBIAN_FRONTEND=noninteractive
RUN apt-get update \
 && apt-get install -y --no-install-recommends \
      dbus e2fsprogs iproute2 kmod linux-image-cloud-amd64 openssh-server procps rust-coreutils systemd-sysv udev ufw zstd
# The guest has no route out, so its package archive is a directory. It offers one upgrade.
WORKDIR /srv/debs
RUN apt-get install -y --download-only --no-install-recommends -o Dir::Cache::archives=/srv/debs \
      apparmor chrony cryptsetup docker.io docker-cli nftables systemd-cryptsetup \
 && mkdir -p /tmp/marker/DEBIAN \
 && for version in 1 2; do \
      printf 'Package: upgrade-marker\nVersion: %s\nArchitecture: all\nMaintainer: none\nDescription: none\n' $version \
        > /tmp/marker/DEBIAN/control && dpkg-deb --build /tmp/marker .; \
    done \
 && dpkg --install upgrade-marker_1_all.deb \
 && for file in *.deb; do \
      dpkg-deb --field "$file"; \
      printf 'Filename: %s\nSize: %s\nSHA256: %s\n\n' "$file" "$(stat -c %s "$file")" "$(sha256sum < "$file" | cut -c -64)"; \
    done > Packages \
 && rm -rf /etc/apt/sources.list.d/* /var/lib/apt/lists/* /etc/ssh/ssh_host_* /usr/sbin/policy-rc.d \
 && echo 'deb [trusted=yes] file:/srv/debs ./' > /etc/apt/sources.list \
 && echo '/dev/vda / ext4 defaults 0 1' > /etc/fstab \
 && systemctl enable systemd-networkd \
 && systemctl mask apt-daily.timer apt-daily-upgrade.timer

FROM ${DEBIAN}
RUN apt-get update \
 && apt-get install -y --no-install-recommends e2fsprogs iproute2 openssh-client qemu-system-x86 \
 && rm -rf /var/lib/apt/lists/*
COPY --from=guest / /guest/
COPY boot.sh /
ENTRYPOINT ["sh", "/boot.sh"]
