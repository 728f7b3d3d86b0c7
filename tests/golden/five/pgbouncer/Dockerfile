# PgBouncer. The first part is the same in the HAProxy image.
FROM debian:trixie-slim
LABEL kbpg.revision=""
# HAProxy and PgBouncer run side by side on the same hosts, so they share one layer: built, sent and loaded once.
# PgBouncer's package wants Perl for scripts that nobody runs here (70 MB): only its program is taken.
# Its package record goes to status.d, where vulnerability scanners and `kbpg diagnose` read it.
RUN set -e; \
    options=""; \
    apt-get $options update; \
    apt-get $options install -y --no-install-recommends \
      haproxy socat libcares2 libevent-2.1-7t64 libpam0g libssl3t64 libsystemd0; \
    cd /tmp; \
    apt-get $options -o APT::Sandbox::User=root download pgbouncer; \
    dpkg-deb --fsys-tarfile pgbouncer_*.deb | tar -x -C / ./usr/sbin/pgbouncer ./usr/share/doc/pgbouncer/copyright; \
    mkdir /var/lib/dpkg/status.d; \
    dpkg-deb --field pgbouncer_*.deb > /var/lib/dpkg/status.d/pgbouncer; \
    rm -rf /tmp/pgbouncer_*.deb /var/lib/apt/lists/* /var/cache/apt/*.bin /var/log/apt /var/log/dpkg.log \
      /etc/haproxy /usr/share/doc/haproxy; \
    groupadd --system --gid 999 kbpg; \
    useradd --system --uid 999 --gid 999 --no-create-home --home-dir /nonexistent --shell /usr/sbin/nologin kbpg; \
    install -d -o 999 -g 999 -m 0700 /etc/haproxy /run/haproxy /etc/pgbouncer /run/pgbouncer; \
    haproxy -v; pgbouncer --version
USER 999:999
WORKDIR /
# SIGTERM would wait for all clients to leave (since 1.23), SIGINT for their transactions only. SIGHUP is the reload.
STOPSIGNAL SIGINT
CMD ["pgbouncer", "/etc/pgbouncer/pgbouncer.ini"]
