# Stand-in for pgvector/pgvector:*-trixie, with conda-forge's PostgreSQL.
# docs/tested.md lists how it differs from the public image.
FROM debian:trixie-slim AS build
# conda-forge's headers expect an older C library, which has xlocale.h.
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev make \
 && ln -s locale.h /usr/include/xlocale.h
ARG MAJOR
COPY postgresql/ /usr/lib/postgresql/${MAJOR}/
ARG PGVECTOR_FILE
ARG PGVECTOR_SHA256
WORKDIR /tmp/pgvector
# Without OPTFLAGS, pgvector is compiled for this machine's processor only. A wheel's files are already in place.
RUN set -e; \
    case ${PGVECTOR_FILE} in *.whl) exit ;; esac; \
    archive=$(apt-get indextargets --format '$(REPO_URI)' 'Codename: trixie' | head -n 1); \
    /usr/lib/apt/apt-helper -o APT::Sandbox::User=root download-file \
      "${archive}pool/main/p/pgvector/${PGVECTOR_FILE}" download "SHA256:${PGVECTOR_SHA256}"; \
    tar -xzf download --strip-components=1; \
    make -j "$(nproc)" install PG_CONFIG=/usr/lib/postgresql/${MAJOR}/bin/pg_config CC=gcc OPTFLAGS= LDFLAGS= with_llvm=no
ARG HYPOPG_VERSION
ARG HYPOPG_SHA256
WORKDIR /tmp/hypopg
# On the public image, kbpg installs PGDG's package of hypopg. Debian has none for this PostgreSQL.
RUN set -e; \
    archive=$(apt-get indextargets --format '$(REPO_URI)' 'Codename: trixie' | head -n 1); \
    /usr/lib/apt/apt-helper -o APT::Sandbox::User=root download-file \
      "${archive}pool/main/h/hypopg/hypopg_${HYPOPG_VERSION}.orig.tar.gz" source.tar.gz "SHA256:${HYPOPG_SHA256}"; \
    tar -xzf source.tar.gz --strip-components=1; \
    make -j "$(nproc)" install PG_CONFIG=/usr/lib/postgresql/${MAJOR}/bin/pg_config CC=gcc LDFLAGS= with_llvm=no
# Remove what only builds need, and the libraries that nothing links to. Time zones are Debian's.
WORKDIR /usr/lib/postgresql/${MAJOR}
RUN set -e; \
    rm -rf include lib/pgxs lib/pkgconfig lib/*.a lib/libecpg* lib/libpgtypes* bin/ecpg share/doc share/man; \
    ldd bin/* lib/*.so | awk '$3 ~ /^\// { print $3 }' | xargs realpath | sort -u > /tmp/used; \
    for file in lib/*.so.*; do grep -qxF "$(realpath "$file")" /tmp/used || echo "$file"; done > /tmp/unused; \
    xargs rm -f < /tmp/unused; \
    find lib -xtype l -delete; \
    strip --strip-unneeded bin/* lib/*.so*; \
    ln -s /usr/share/zoneinfo share/zoneinfo
COPY pgdg.sh /tmp/
RUN sh /tmp/pgdg.sh /pgdg

FROM debian:trixie-slim
ARG MAJOR
ARG DATA_VOLUME
RUN groupadd --system --gid 999 postgres \
 && useradd --system --gid 999 --uid 999 --home-dir /var/lib/postgresql --shell /bin/bash postgres \
 && install -d -o postgres -g postgres -m 1777 /var/lib/postgresql ${DATA_VOLUME} \
 && install -d -o postgres -g postgres -m 3777 /run/postgresql \
 && mkdir -p /docker-entrypoint-initdb.d /usr/share/postgresql \
 && ln -s /usr/lib/postgresql/${MAJOR}/share /usr/share/postgresql/${MAJOR}
# The public image's packages besides PostgreSQL, whose package brings libxslt1.1 and tzdata there.
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
      gnupg less libnss-wrapper libxslt1.1 locales postgresql-common tzdata xz-utils zstd \
 && echo 'en_US.UTF-8 UTF-8' >> /etc/locale.gen && locale-gen \
 && rm -rf /var/lib/apt/lists/*
COPY --from=build /usr/lib/postgresql/${MAJOR}/ /usr/lib/postgresql/${MAJOR}/
COPY --from=build /pgdg/ /
ARG DATA_DIRECTORY
ENV PG_MAJOR=${MAJOR} PGDATA=${DATA_DIRECTORY} LANG=en_US.utf8 \
    PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/usr/lib/postgresql/${MAJOR}/bin
ARG SERVER_VERSION
# A missing library or a wrong version fails here and not in a cluster.
RUN set -e; \
    if ldd /usr/lib/postgresql/${MAJOR}/bin/* /usr/lib/postgresql/${MAJOR}/lib/*.so | grep "not found"; then exit 1; fi; \
    for tool in postgres psql pg_basebackup pg_rewind pg_controldata; do \
      "$tool" --version | grep -F " ${SERVER_VERSION}"; \
    done
VOLUME ${DATA_VOLUME}
STOPSIGNAL SIGINT
EXPOSE 5432
CMD ["postgres"]
