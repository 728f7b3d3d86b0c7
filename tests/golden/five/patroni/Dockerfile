# PostgreSQL and pgvector from the pgvector image, Python from the Python image, Patroni from its package.
# For the classic builder: no mounts, no here-documents, no --chmod.

FROM python:3.12-slim-trixie AS python
LABEL kbpg.revision=""
# Old names of time zones, such as Asia/Calcutta, are in a package of their own from Debian 13 on.
RUN apt-get update \
 && apt-get install -y --no-install-recommends tini tzdata $(apt-cache search --names-only "^tzdata-legacy$" | cut -d " " -f 1) \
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
# Members of Raft dial each other every second, not every 5 s, and give an attempt up after 3 s, not after two minutes:
# one that comes back is a member again that much sooner. Patroni passes no such setting on. See
# docs/adr/0022-raft-dials-every-second.md.
RUN cd /usr/local/lib/python3.12/site-packages/pysyncobj \
 && grep -q "'connectionRetryTime', 5.0)" config.py \
 && test "$(grep -cx " *self.__socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)" tcp_connection.py)" = 1 \
 && sed -i "s/'connectionRetryTime', 5.0)/'connectionRetryTime', 1.0)/" config.py \
 && sed -i "s/^\( *self.__socket.setsockopt(socket.IPPROTO_TCP, socket.\)TCP_NODELAY, 1)$/&\n\1TCP_SYNCNT, 1)/" tcp_connection.py
# Patroni looks every 0.3 s whether the PostgreSQL that it stops or starts has done so, not every second, and where a
# switchover names who takes over the others look as soon as that who leads, not after 2 s: clients wait for it. No
# setting leads there. See docs/adr/0023-patroni-looks-sooner.md.
RUN cd /usr/local/lib/python3.12/site-packages/patroni \
 && { grep -qx "STOP_POLLING_INTERVAL = 1" postgresql/__init__.py \
   && test "$(grep -cx " *time.sleep(1)" postgresql/__init__.py)" = 1 \
   && grep -q "^def polling_loop(.*, interval: .* = 1) -> " utils.py \
   && test "$(grep -A 1 "^ *self._rewind.trigger_check_diverged_lsn()$" ha.py | grep -c "^ *time.sleep(2) ")" = 1 \
   || { echo "this Patroni is not as docs/adr/0023-patroni-looks-sooner.md found it" >&2; exit 1; }; } \
 && sed -i -e "s/^STOP_POLLING_INTERVAL = 1$/STOP_POLLING_INTERVAL = 0.3/" -e "s/^\( *time.sleep\)(1)$/\1(0.3)/" postgresql/__init__.py \
 && sed -i "/^def polling_loop(/s/ = 1) -> / = 0.3) -> /" utils.py \
 && sed -i "/^ *self._rewind.trigger_check_diverged_lsn()$/{n;s/time.sleep(2) /time.sleep(0.3) /}" ha.py
# Patroni takes a ttl of 10 s and more, not of 20 s: that long a dead leader is waited for. Who then wants to lead waits
# 1.2 s, not 2 s, for a member to which no connection comes about. See docs/adr/0025-ttl-below-20.md.
RUN cd /usr/local/lib/python3.12/site-packages/patroni \
 && { test "$(grep -c "(config, 'ttl', 20)$" config.py)" = 1 \
   && test "$(grep -c '^ *Optional("ttl"): IntValidator(min=20, raise_assert=True),$' validator.py)" = 1 \
   && test "$(grep -c "request(member, timeout=2, retries=0)$" ha.py)" = 1 \
   && test "$(grep -cx "import uuid" ha.py)" = 1 \
   || { echo "this Patroni is not as docs/adr/0025-ttl-below-20.md found it" >&2; exit 1; }; } \
 && sed -i "s/(config, 'ttl', 20)$/(config, 'ttl', 10)/" config.py \
 && sed -i '/^ *Optional("ttl")/s/min=20/min=10/' validator.py \
 && sed -i -e "s/^import uuid$/&\nimport urllib3/" \
      -e "s/request(member, timeout=2, retries=0)$/request(member, timeout=urllib3.Timeout(connect=1.2, read=2), retries=0)/" ha.py
# A connection to the REST API that says nothing is ended after 5 s, in the TLS handshake too: Patroni answers from a fixed
# number of threads, and such a one holds one of them for ever. Nor does Patroni wait for it before it stops PostgreSQL.
# See docs/adr/0016-watchdog.md.
RUN cd /usr/local/lib/python3.12/site-packages/patroni \
 && { test "$(grep -cx " *enable_keepalive(request, 10, 3)" api.py)" = 1 \
   && test "$(grep -cx " *self._executor.shutdown(wait=True)" api.py)" = 1 \
   || { echo "this Patroni is not as docs/adr/0016-watchdog.md found it" >&2; exit 1; }; } \
 && sed -i -e "s/^\( *\)enable_keepalive(request, 10, 3)$/&\n\1request.settimeout(5)/" \
      -e "s/^\( *self._executor.shutdown\)(wait=True)$/\1(wait=False)/" api.py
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

FROM pgvector/pgvector:0.8.5-pg16-trixie
COPY --from=python /usr/local/ /usr/local/
COPY --from=python /usr/bin/tini /usr/bin/tini
COPY --from=python /usr/share/zoneinfo/ /usr/share/zoneinfo/
RUN apt-get update \
 && apt-get install -y --no-install-recommends pgbackrest=2.55.1-* zstd \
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
 && test -f "$(pg_config --sharedir)/extension/vector--0.8.5.sql"
WORKDIR /
# Patroni stops PostgreSQL cleanly on SIGTERM; the base image asks for SIGINT, which Patroni does not handle so.
STOPSIGNAL SIGTERM
# tini reaps orphans and hands signals to Patroni alone: to the whole group, a reload would kill a running basebackup.
ENTRYPOINT ["tini", "--"]
CMD ["patroni", "/etc/patroni"]
