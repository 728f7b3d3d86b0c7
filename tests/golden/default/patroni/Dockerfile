# PostgreSQL and pgvector from the pgvector image, Python from the Python image, Patroni from its package.
# For the classic builder: no mounts, no here-documents, no --chmod.

FROM python:3.12-slim-trixie AS python
LABEL kbpg.revision=""
# Old names of time zones, such as Asia/Calcutta, are in a package of their own from Debian 13 on.
RUN apt-get update \
 && apt-get install -y --no-install-recommends patch tini tzdata $(apt-cache search --names-only "^tzdata-legacy$" | cut -d " " -f 1) \
 && mkdir /records && for name in tini tzdata; do dpkg-query --status $name > /records/$name; done \
 && rm -rf /var/lib/apt/lists/* /usr/share/zoneinfo/right
# Every package by its exact version, so that two builds of one Dockerfile give one result.
RUN PIP_CERT=/etc/ssl/certs/ca-certificates.crt PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore \
    pip install --no-compile \
      patroni==4.1.5 \
      pysyncobj==0.3.17 \
      cryptography==50.0.2 cffi==2.1.1 pycparser==3.12 \
      psycopg==3.3.9 psycopg-binary==3.3.9 typing_extensions==4.16.0 \
      PyYAML==6.0.3 click==8.5.1 prettytable==3.18.0 wcwidth==0.9.4 psutil==7.2.2 \
      python-dateutil==4.0.0 tzdata==2026.6 ydiff==1.4.2 urllib3==2.8.0 \
      py-consul==1.8.0 requests==2.34.2 charset-normalizer==3.5.2 idna==3.20 certifi==2026.10.18 \
 && pip check \
 && pip uninstall -y pip
# Each patch states its reason. One that does not fit this release is skipped, unless the inventory relies on it.
COPY patches/ /tmp/patches/
RUN set -e; cd /usr/local/lib/python3.12/site-packages; \
    options="--strip=1 --fuzz=0 --forward --batch --silent --no-backup-if-mismatch"; \
    mkdir -p /usr/local/share/kbpg; \
    for file in /tmp/patches/*.patch; do \
      if patch $options --dry-run --input="$file" > /dev/null; then \
        patch $options --input="$file"; cp "$file" /usr/local/share/kbpg/; \
      else echo "skipped $file: it does not fit this release"; fi; \
    done; \
    test -e /usr/local/share/kbpg/short-ttl.patch \
      || { echo "this Patroni release cannot be patched: set build.patch_patroni: false" >&2; exit 1; }
# What only developers need goes, and libffi, which the PostgreSQL image need not have, comes along. Importing
# what Patroni imports leaves its byte code behind: the image's user could not write it, and each start would pay.
RUN cd /usr/local/lib/python3.12 \
 && rm -rf ensurepip idlelib lib2to3 pydoc_data test tkinter turtledemo config-* ../libpython*.a \
      /usr/local/include /usr/local/share/man /usr/local/bin/idle* /usr/local/bin/pydoc* \
 && find . -type d \( -name tests -o -name test \) -prune -exec rm -rf {} + \
 && find . -name __pycache__ -prune -exec rm -rf {} + \
 && cp -L $(ldd lib-dynload/_ctypes.*.so | sed -n 's/.*=> \(.*libffi[^ ]*\).*/\1/p') /usr/local/lib/ \
 && python -c "import patroni.__main__, patroni.ctl, patroni.dcs.raft, patroni.validator, patroni.watchdog.linux, cryptography.fernet, psycopg, pysyncobj.syncobj_admin; patroni.watchdog.linux.TestingWatchdogDevice" \
 && chmod -R a+rX . \
 && patroni --version

FROM pgvector/pgvector:0.8.7-pg16-trixie
LABEL kbpg.revision=""
COPY --from=python /records/ /var/lib/dpkg/status.d/
COPY --from=python /usr/local/ /usr/local/
COPY --from=python /usr/bin/tini /usr/bin/tini
COPY --from=python /usr/share/zoneinfo/ /usr/share/zoneinfo/
RUN apt-get update \
 && apt-get install -y --no-install-recommends pgbackrest=2.55.1-* ca-certificates zstd \
 && rm -rf /var/lib/apt/lists/*
# psql and Patroni's own connection find the socket by these; patronictl its configuration. No secret is here.
# When memory runs out the kernel takes from what serves a client before it takes the postmaster or Patroni
# (PostgreSQL's manual, 18.4.4). The score is raised for the former: to lower it for the latter takes a right
# that a host which is a container itself may not have, and then nothing would start.
ENV LANG=C.UTF-8 LC_ALL=C.UTF-8 \
    PATH=/usr/local/bin:/usr/lib/postgresql/16/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin \
    PGDATA=/var/lib/postgresql/data/pgdata \
    PGHOST=/var/run/postgresql \
    PATRONICTL_CONFIG_FILE=/etc/patroni \
    PYTHONUNBUFFERED=1 \
    PG_OOM_ADJUST_FILE=/proc/self/oom_score_adj PG_OOM_ADJUST_VALUE=500
LABEL kbpg.smallest-ttl=10
RUN ldconfig \
 && install -d -o 999 -g 999 -m 0700 /etc/patroni /var/lib/raft /var/lib/postgresql/data \
 && test "$(id -u postgres):$(id -g postgres)" = 999:999
USER 999:999
# An image whose parts do not fit each other fails here and not in a cluster.
RUN patroni --version && postgres --version && psql --version && pg_rewind --version \
 && python -c "import cryptography.fernet, ctypes, psycopg, ssl" \
 && grep -q "BEGIN CERTIFICATE" /etc/ssl/certs/ca-certificates.crt \
 && test -f "$(pg_config --sharedir)/extension/vector--0.8.7.sql"
WORKDIR /
# Patroni stops PostgreSQL cleanly on SIGTERM; the base image asks for SIGINT, which Patroni does not handle so.
STOPSIGNAL SIGTERM
# tini reaps orphans and hands signals to Patroni alone: to the whole group, a reload would kill a running basebackup.
ENTRYPOINT ["tini", "--"]
CMD ["patroni", "/etc/patroni"]
