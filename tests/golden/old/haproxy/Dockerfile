# HAProxy. The first part is the same in the PgBouncer image.
# Debian's PgBouncer is too old. The pgvector image has PGDG's apt source and its key, so it downloads a current one.
FROM pgvector/pgvector:0.8.7-pg16-trixie AS download
ARG APT_MIRROR
ARG PIP_INDEX_URL
COPY ca-bundle.crt /etc/ssl/kbpg-build.crt
LABEL kbpg.revision="it's \"one\" \$HOME \\ more"
WORKDIR /download
RUN set -e; \
    options="-o Acquire::https::CAInfo=/etc/ssl/kbpg-build.crt"; \
    warn() { sed 's/^/kbpg-warning: /' /tmp/errors; }; \
    apt-get $options update --error-on=any 2> /tmp/errors || warn; \
    apt-get $options -o APT::Sandbox::User=root download pgbouncer 2> /tmp/errors || warn; \
    rm -rf /var/lib/apt/lists/*

FROM debian:trixie-slim
ARG PIP_INDEX_URL
COPY ca-bundle.crt /etc/ssl/kbpg-build.crt
LABEL kbpg.revision="it's \"one\" \$HOME \\ more"
# Base images lag behind security fixes. The build continues without a package source that it cannot reach, and
# kbpg reports the warning.
RUN set -e; \
    export DEBIAN_FRONTEND=noninteractive UCF_FORCE_CONFFOLD=1; \
    options="-o Acquire::https::CAInfo=/etc/ssl/kbpg-build.crt"; \
    upgrade="apt-get $options upgrade -y --with-new-pkgs --no-install-recommends -o Dpkg::Options::=--force-confold"; \
    warn() { sed 's/^/kbpg-warning: /' /tmp/errors; }; \
    apt-get $options update --error-on=any 2> /tmp/errors || warn; \
    if $upgrade --download-only 2> /tmp/errors; then $upgrade; else warn; fi; \
    rm -rf /tmp/errors /var/lib/apt/lists/* /var/cache/apt/*.bin /var/cache/apt/archives/*.deb
COPY --from=download /download/ /tmp/download/
# HAProxy and PgBouncer run on the same hosts, so they share one layer, which is built and transferred once.
# The downloaded PgBouncer is used if it is newer than this image's own, and this image can get its libraries.
# PgBouncer's package depends on Perl (70 MB) for unused scripts, so only its binary is extracted.
# Its package record goes to status.d, where vulnerability scanners and `kbpg diagnose` read it.
RUN set -e; \
    options="-o Acquire::https::CAInfo=/etc/ssl/kbpg-build.crt"; \
    version() { dpkg-deb --field "$1" Version; }; \
    libraries() { dpkg-deb --field "$1" Depends | tr , '\n' | grep '^ *lib' | paste -s -d ,; }; \
    apt-get $options update; \
    cd /tmp; \
    apt-get $options -o APT::Sandbox::User=root download pgbouncer; \
    package=$(echo pgbouncer_*.deb); \
    downloaded=$(echo download/pgbouncer_*.deb); \
    if [ -f "$downloaded" ] && dpkg --compare-versions "$(version "$downloaded")" gt "$(version "$package")" \
        && apt-get satisfy --simulate "$(libraries "$downloaded")" > /dev/null; then package=$downloaded; fi; \
    apt-get $options satisfy -y --no-install-recommends haproxy socat "$(libraries "$package")"; \
    dpkg-deb --fsys-tarfile "$package" | tar -x -C / ./usr/sbin/pgbouncer ./usr/share/doc/pgbouncer/copyright; \
    mkdir /var/lib/dpkg/status.d; \
    dpkg-deb --field "$package" > /var/lib/dpkg/status.d/pgbouncer; \
    rm -rf /tmp/pgbouncer_*.deb /tmp/download /var/lib/apt/lists/* /var/cache/apt/*.bin /var/log/apt /var/log/dpkg.log \
      /etc/haproxy /usr/share/doc/haproxy; \
    groupadd --system --gid 999 kbpg; \
    useradd --system --uid 999 --gid 999 --no-create-home --home-dir /nonexistent --shell /usr/sbin/nologin kbpg; \
    install -d -o 999 -g 999 -m 0700 /etc/haproxy /run/haproxy /etc/pgbouncer /run/pgbouncer; \
    haproxy -v; pgbouncer --version
USER 999:999
WORKDIR /
# SIGTERM stops HAProxy at once; SIGUSR1 would wait for connections to close. SIGUSR2 reloads.
STOPSIGNAL SIGTERM
CMD ["haproxy", "-W", "-db", "-S", "/run/haproxy/master.sock,mode,600", "-f", "/etc/haproxy/haproxy.cfg"]
