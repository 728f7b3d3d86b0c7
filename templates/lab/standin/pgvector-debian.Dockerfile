# Stand-in for pgvector/pgvector:*-trixie, with Debian's PostgreSQL.
# docs/tested.md lists how it differs from the public image.
FROM debian:trixie-slim AS server
ARG MAJOR
ARG DATA_VOLUME
RUN groupadd --system --gid 999 postgres \
 && useradd --system --gid 999 --uid 999 --home-dir /var/lib/postgresql --shell /bin/bash postgres \
 && install -d -o postgres -g postgres -m 1777 /var/lib/postgresql ${DATA_VOLUME} \
 && mkdir -p /etc/postgresql-common/createcluster.d \
 && echo 'create_main_cluster = false' > /etc/postgresql-common/createcluster.d/none.conf
# A version that is newer than trixie's comes from later suites, with only the libraries that trixie lacks for it.
ARG LATER_SUITES
ARG CHECK_VALID_UNTIL=true
RUN set -e; \
    archive=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Release: trixie' | head -n 1); \
    for suite in ${LATER_SUITES}; do echo "deb [check-valid-until=${CHECK_VALID_UNTIL}] $archive $suite main"; done > /etc/apt/sources.list.d/later.list; \
    printf 'Package: *\nPin: release n=forky\nPin-Priority: 100\n' > /etc/apt/preferences.d/later; \
    echo 'APT::Solver "3.0"; APT::Solver::Strict-Pinning "false";' > /etc/apt/apt.conf.d/later
# Since 18, JIT is a package of its own. kbpg could not install hypopg without the later suites.
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
      gnupg less libnss-wrapper postgresql-${MAJOR} xz-utils zstd \
      ${LATER_SUITES:+$(apt-cache search --names-only "^postgresql-${MAJOR}-(jit|hypopg)$" | cut -d ' ' -f 1)} \
 && echo 'en_US.UTF-8 UTF-8' >> /etc/locale.gen && locale-gen \
 && rm -rf /var/lib/apt/lists/*

FROM server AS build
ARG MAJOR
ARG PGVECTOR_FILE
ARG PGVECTOR_SHA256
WORKDIR /tmp/pgvector
# The headers are only unpacked, because their package depends on clang.
RUN set -e; \
    apt-get update; \
    archive=$(apt-get indextargets --format '$(REPO_URI)' 'Codename: trixie' | head -n 1); \
    /usr/lib/apt/apt-helper -o APT::Sandbox::User=root download-file \
      "${archive}pool/main/p/pgvector/${PGVECTOR_FILE}" download "SHA256:${PGVECTOR_SHA256}"; \
    case ${PGVECTOR_FILE} in *.deb) exec dpkg-deb --extract download /pgvector ;; esac; \
    version() { dpkg-query --show --showformat '${Version}' "$1"; }; \
    apt-get install -y --no-install-recommends gcc libc6-dev="$(version libc6)" libpq-dev="$(version libpq5)" make; \
    apt-get -o APT::Sandbox::User=root download postgresql-server-dev-${MAJOR}; \
    dpkg-deb --extract postgresql-server-dev-*.deb /; \
    tar -xzf download --strip-components=1; \
    make -j "$(nproc)" install DESTDIR=/pgvector PG_CONFIG=/usr/lib/postgresql/${MAJOR}/bin/pg_config OPTFLAGS= with_llvm=no
COPY pgdg.sh /tmp/
RUN sh /tmp/pgdg.sh /pgdg

FROM server
ARG MAJOR
ARG DATA_VOLUME
COPY --from=build /pgvector/ /
COPY --from=build /pgdg/ /
RUN rm /etc/apt/sources.list.d/later.list /etc/apt/preferences.d/later /etc/apt/apt.conf.d/later
ARG DATA_DIRECTORY
ENV PG_MAJOR=${MAJOR} PGDATA=${DATA_DIRECTORY} LANG=en_US.utf8 \
    PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/usr/lib/postgresql/${MAJOR}/bin
VOLUME ${DATA_VOLUME}
STOPSIGNAL SIGINT
EXPOSE 5432
CMD ["postgres"]
