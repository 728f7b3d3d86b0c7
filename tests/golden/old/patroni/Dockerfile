# PostgreSQL and pgvector come from the pgvector image, Python from the Python image, Patroni from its package.
# Written for the classic builder: no mounts, here-documents or --chmod.

FROM python:3.12-slim-trixie AS python
ARG APT_MIRROR
ARG PIP_INDEX_URL
COPY ca-bundle.crt /usr/local/share/ca-certificates/kbpg-build.crt
RUN update-ca-certificates
LABEL kbpg.revision="it's \"one\" \$HOME \\ more"
# Since Debian 13, legacy time zone names such as Asia/Calcutta are in a separate package.
# Of this stage's packages, only tini, tzdata and libffi reach the image. Installing one also upgrades it.
RUN apt-get update \
 && shipped="tini tzdata $(dpkg-query --search '*/libffi.so.*' | cut -d : -f 1 | sort -u)" \
 && apt-get install -y --no-install-recommends patch $shipped $(apt-cache search --names-only "^tzdata-legacy$" | cut -d " " -f 1) \
 && mkdir /records && for name in $shipped; do dpkg-query --status $name > /records/$name; done \
 && rm -rf /var/lib/apt/lists/* /usr/share/zoneinfo/right
COPY wheels/ /tmp/wheels/
# Versions are pinned, so that builds are repeatable.
# Some packages have no wheel, and pip would build them with whatever setuptools is the newest.
RUN export PIP_CERT=/etc/ssl/certs/ca-certificates.crt PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore \
 && source="--no-index --find-links /tmp/wheels" \
 && pip install $source --no-compile \
      patroni==3.3.11 \
      pysyncobj==0.3.17 \
      cryptography==50.0.2 cffi==2.1.1 pycparser==3.12 \
      psycopg==3.3.9 psycopg-binary==3.3.9 typing_extensions==4.16.0 \
      PyYAML==6.0.3 click==8.5.1 prettytable==3.18.0 wcwidth==0.9.4 psutil==7.2.2 \
      python-dateutil==4.0.0 tzdata==2026.6 ydiff==1.4.2 urllib3==2.8.0 \
      py-consul==1.8.0 requests==2.34.2 charset-normalizer==3.5.2 idna==3.20 certifi==2026.10.18 \
 && pip check \
 && pip uninstall -y pip setuptools
# Each patch states its reason. One that does not fit fails the build, unless it only saves time.
COPY patches/ /tmp/patches/
RUN set -e; cd /usr/local/lib/python3.12/site-packages; \
    options="--strip=1 --fuzz=0 --forward --batch --silent --no-backup-if-mismatch"; \
    mkdir -p /usr/local/share/kbpg; \
    for file in /tmp/patches/*.patch; do \
      if patch $options --dry-run --input="$file" > /dev/null; then \
        patch $options --input="$file"; cp "$file" /usr/local/share/kbpg/; \
      else case ${file##*/} in \
        connect-timeout.patch | poll-interval.patch | shutdown-wait.patch) echo "skipped $file: it does not fit this release" ;; \
        *) echo "${file##*/} does not fit this Patroni release: choose another versions.patroni" >&2; exit 1 ;; \
      esac; fi; \
    done
# Remove development files, and copy libffi, which the PostgreSQL image may lack. Importing Patroni caches the
# bytecode, which the image's user could not write at run time.
RUN cd /usr/local/lib/python3.12 \
 && rm -rf ensurepip idlelib lib2to3 pydoc_data test tkinter turtledemo config-* ../libpython*.a \
      /usr/local/include /usr/local/share/man /usr/local/bin/idle* /usr/local/bin/pydoc* \
 && find . -type d \( -name tests -o -name test \) -prune -exec rm -rf {} + \
 && find . -name __pycache__ -prune -exec rm -rf {} + \
 && cp -L $(ldd lib-dynload/_ctypes.*.so | sed -n 's/.*=> \(.*libffi[^ ]*\).*/\1/p') /usr/local/lib/ \
 && python -c "import patroni.__main__, patroni.ctl, patroni.dcs.raft, patroni.validator, patroni.watchdog.linux, cryptography.fernet, psycopg, pysyncobj.syncobj_admin; patroni.watchdog.linux.TestingWatchdogDevice" \
 && chmod -R a+rX . \
 && patroni --version
# kbpg replaces some of Patroni's methods when it starts, with or without the patches (docs/patroni.md).
COPY node.zip /tmp/
RUN python -B /tmp/node.zip check \
 || { echo "kbpg's hooks do not fit this Patroni release: choose another versions.patroni" >&2; exit 1; }

FROM pgvector/pgvector:0.8.7-pg16-trixie AS node
ARG PIP_INDEX_URL
COPY ca-bundle.crt /etc/ssl/kbpg-build.crt
LABEL kbpg.revision="it's \"one\" \$HOME \\ more"
# Not upgraded: what the inventory pins, the metapackages that lead to the next major version, and `locales`, whose
# upgrade deletes the locales that a base image has made with localedef.
# Base images lag behind security fixes. The build continues without a package source that it cannot reach, and
# kbpg reports the warning.
RUN set -e; \
    export DEBIAN_FRONTEND=noninteractive UCF_FORCE_CONFFOLD=1; \
    options="-o Acquire::https::CAInfo=/etc/ssl/kbpg-build.crt"; \
    upgrade="apt-get $options upgrade -y --with-new-pkgs --no-install-recommends -o Dpkg::Options::=--force-confold"; \
    warn() { sed 's/^/kbpg-warning: /' /tmp/errors; }; \
    mkdir -p /etc/apt/preferences.d; \
    printf 'Package: %s\nPin: release a=now\nPin-Priority: 990\n' 'pgbackrest postgresql-16-pgvector locales postgresql postgresql-client postgresql-contrib' > /etc/apt/preferences.d/kbpg; \
    apt-get $options update --error-on=any 2> /tmp/errors || warn; \
    if $upgrade --download-only 2> /tmp/errors; then $upgrade; else warn; fi; \
    rm -rf /tmp/errors /var/lib/apt/lists/* /var/cache/apt/*.bin /var/cache/apt/archives/*.deb
# hypopg is optional. Its package fits only a PostgreSQL that is a package too, and must not bring another one.
RUN if [ ! -f /usr/share/postgresql/16/extension/hypopg.control ] && dpkg-query --status postgresql-16 > /dev/null; then \
      apt-get -o Acquire::https::CAInfo=/etc/ssl/kbpg-build.crt update; \
      apt-get -o Acquire::https::CAInfo=/etc/ssl/kbpg-build.crt install -y --no-install-recommends --no-remove postgresql-16-hypopg || echo "skipped hypopg"; \
      rm -rf /var/lib/apt/lists/*; \
    fi
COPY --from=python /records/ /var/lib/dpkg/status.d/
COPY --from=python /usr/local/ /usr/local/
COPY --from=python /usr/bin/tini /usr/bin/tini
COPY --from=python /usr/share/zoneinfo/ /usr/share/zoneinfo/
# These variables locate the socket for psql and Patroni, and the configuration for patronictl. None is secret.
# The OOM killer must prefer backends to the postmaster and Patroni (PostgreSQL's manual, 18.4.4). The backends'
# score is raised, because lowering the postmaster's needs a capability that a containerized host may lack.
ENV LANG=C.UTF-8 LC_ALL=C.UTF-8 \
    PATH=/usr/local/bin:/usr/lib/postgresql/16/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin \
    PGDATA=/var/lib/postgresql/data/pgdata \
    PGHOST=/var/run/postgresql \
    PATRONICTL_CONFIG_FILE=/etc/patroni \
    PYTHONUNBUFFERED=1 \
    PG_OOM_ADJUST_FILE=/proc/self/oom_score_adj PG_OOM_ADJUST_VALUE=500
LABEL kbpg.smallest-ttl=20
LABEL kbpg.omitted-patches="connect-timeout.patch etcd-failsafe.patch poll-interval.patch short-ttl.patch shutdown-wait.patch"
RUN ldconfig \
 && install -d -o 999 -g 999 -m 0700 /etc/patroni /var/lib/raft /var/lib/postgresql/data \
 && test "$(id -u postgres):$(id -g postgres)" = 999:999
# Let a database's owner create these extensions, unless the base image's control file decides otherwise.
RUN set -e; cd "$(pg_config --sharedir)/extension"; \
    for name in vector; do \
      grep -q '^ *trusted' $name.control || sed -i '$a trusted = true' $name.control; \
    done
USER 999:999
# Check that the components work together, so that a mismatch fails the build and not a cluster.
RUN patroni --version && postgres --version && psql --version && pg_rewind --version \
 && python -c "import cryptography.fernet, ctypes, psycopg, ssl" \
 && test -f "$(pg_config --sharedir)/extension/vector--0.8.7.sql"
WORKDIR /
# Patroni stops PostgreSQL cleanly on SIGTERM, but not on the base image's SIGINT.
STOPSIGNAL SIGTERM
# tini reaps orphans and signals only its child: a reload sent to the process group would kill pg_basebackup.
ENTRYPOINT ["tini", "--"]
CMD ["patroni", "/etc/patroni"]
