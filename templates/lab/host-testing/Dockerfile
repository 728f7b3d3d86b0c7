# A lab host of the profile `testing`: Debian's testing suite, with Rust coreutils and sudo-rs as on Ubuntu 26.04.
ARG BASE_IMAGE=kbpg-lab-host
FROM ${BASE_IMAGE}
ARG DEBIAN_FRONTEND=noninteractive
ARG CHECK_VALID_UNTIL=true
RUN find /etc/apt -type f \( -name '*.list' -o -name '*.sources' \) -exec sed -i 's/trixie/forky/g' {} + \
 && apt-get update -o Acquire::Check-Valid-Until="$CHECK_VALID_UNTIL" \
 && apt-get dist-upgrade -y --no-install-recommends -o DPkg::Options::=--force-confold \
 && apt-get install -y --no-install-recommends strace sudo-rs \
 && apt-get autoremove -y --purge \
 && rm -rf /var/lib/apt/lists/* /etc/ssh/ssh_host_* /var/lib/docker/*
# The replaced programs stay available, such as /usr/bin/sync.original. Debian does not make sudo-rs setuid.
RUN set -e; for program in /usr/lib/cargo/bin/coreutils/* /usr/lib/cargo/bin/sudo; do \
      path=/usr/bin/${program##*/}; \
      [ -e "$path" ] || continue; \
      dpkg-divert --quiet --local --rename --divert "$path.original" "$path"; \
      coreutils ln -s "$program" "$path"; \
    done; \
    chmod u+s /usr/lib/cargo/bin/sudo
