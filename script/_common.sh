# Sourced by script/demo and script/test: sets up the Python environment, Docker, and the programs that tests need.

say() { printf '%s\n' "$*" >&2; }

die() {
    say "error: $1"
    [ $# -lt 2 ] || say "hint: $2"
    exit 1
}

as_root() {
    if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo -n "$@"; fi
}

has_systemd() { [ -d /run/systemd/system ]; }

# Install packages with apt. The package lists are updated once first, because images often have none. A failed
# update is not fatal: the existing lists may have the package.
apt_install() {
    command -v apt-get > /dev/null 2>&1 || return 1
    if [ -z "${apt_lists_read:-}" ]; then
        as_root apt-get update -q > /dev/null || say "apt-get update failed"
        apt_lists_read=1
    fi
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends "$@" > /dev/null
}

is_supported_python() { "$1" -c 'import sys; raise SystemExit(sys.version_info < (3, 15))' 2> /dev/null; }

# Print the name of a Python interpreter that kbpg supports.
find_python() {
    for python in python3 python3.15; do
        if is_supported_python "$python"; then
            echo "$python"
            return
        fi
    done
    die "Python 3.15 or newer was not found" "install it, for example with: uv python install 3.15"
}

# Print the lab's shards, or the test files of the one named.
lab_shards() { shards_python=$(find_python) && "$shards_python" -m script._shards "$@"; }

# Create .venv and install the packages that LOCK pins, unless they are already installed.
make_venv() {
    lock=$1
    stamp=.venv/$(basename "$lock").installed
    cmp -s "$lock" "$stamp" && return
    python=$(find_python)
    if [ -x .venv/bin/python ] && ! is_supported_python .venv/bin/python; then
        die ".venv has a Python older than 3.15" "remove .venv, then run this again"
    fi
    if ! [ -x .venv/bin/pip ]; then
        say "creating .venv"
        "$python" -m venv .venv 2> /dev/null || {
            apt_install "$python-venv" && "$python" -m venv .venv
        } || die "could not create a virtual environment" "apt-get install $python-venv"
    fi
    say "installing packages from $lock"
    .venv/bin/pip install --quiet --disable-pip-version-check --require-hashes --requirement "$lock"
    .venv/bin/pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation --editable .
    .venv/bin/python -m compileall -q src # in case the environment disables bytecode caching at run time
    cp "$lock" "$stamp"
}

# Install kbpg as a user would, from a wheel and without the lock file: install_wheel VENV newest|lowest
install_wheel() {
    say "installing the wheel with the $2 dependencies"
    rm -rf "$1"
    "$(find_python)" -m venv "$1" || return
    if [ "$2" = lowest ]; then .venv/bin/python script/_lowest.py; fi > "$1/constraints" || return
    .venv/bin/pip wheel --quiet --disable-pip-version-check --no-deps --no-build-isolation --wheel-dir "$1" . &&
        "$1/bin/pip" install --quiet --disable-pip-version-check --constraint "$1/constraints" "$(ls "$1"/kbpg-*.whl)[dev]"
}

# Test whether the Docker daemon responds to this user. "permission denied" is fatal, except for members of the docker
# group: a starting daemon creates its socket first and only then gives it to the group.
docker_answers() {
    docker_says=$(docker version 2>&1) && return
    case $docker_says in
        *"permission denied"*)
            case " $(id -nG) " in *" docker "*) return 1 ;; esac
            me=$(id -un)
            die "permission denied for Docker: user $me is neither root nor in the docker group" \
                "run this as root, or run sudo usermod -aG docker $me and log in again"
            ;;
    esac
    return 1
}

# A killed daemon leaves its PID file behind. If another process has that PID by now, Docker refuses to start
# (docker.pid) or waits for a containerd that does not exist (containerd.pid).
DOCKER_RUN=/var/run
remove_stale_pid_file() {
    pid=$(as_root cat "$1" 2> /dev/null) || return 0
    case $(cat "/proc/$pid/stat" 2> /dev/null) in
        *"($2) "[!Z]*) ;;
        *) as_root rm -f "$1" ;;
    esac
}

# Install Docker if it is missing, and start it if it is not responding. A daemon started here keeps running.
need_docker() {
    docker_answers && return
    if ! command -v dockerd > /dev/null 2>&1; then
        command -v apt-get > /dev/null 2>&1 || die "Docker is not installed" "install Docker, then run this again"
        say "installing Docker"
        apt_install docker.io iptables || die "could not install Docker" "apt-get install docker.io"
        command -v docker > /dev/null 2>&1 || apt_install docker-cli ||
            die "could not install the Docker client" "apt-get install docker-cli"
    fi
    docker_answers && return
    say "starting the Docker daemon"
    if has_systemd; then
        as_root systemctl start docker
    else
        remove_stale_pid_file "$DOCKER_RUN/docker.pid" dockerd
        remove_stale_pid_file "$DOCKER_RUN/docker/containerd/containerd.pid" containerd
        log=${TMPDIR:-/tmp}/kbpg-dockerd.log
        as_root sh -c 'exec setsid nohup dockerd > "$0" 2>&1 < /dev/null &' "$log"
    fi
    tries=0
    until docker_answers; do
        tries=$((tries + 1))
        if [ "$tries" -gt 120 ]; then
            [ -z "${log:-}" ] || tail -n 20 "$log" >&2
            die "timed out after 120 s waiting for Docker" "see ${log:-journalctl -u docker}"
        fi
        sleep 1
    done
}

has_sshd() { command -v sshd > /dev/null 2>&1 || [ -x /usr/sbin/sshd ] || [ -x /usr/local/sbin/sshd ]; }

# Install the programs without which some tests are skipped: an SSH server, sudo and a non-POSIX login shell (for
# tests/contract, which runs only as root), an SSH client, age, and Chromium (for the HTML reports). A failed
# installation is reported, and those tests are skipped.
# Under systemd no SSH server is installed, because it would keep listening after every boot. Elsewhere, as in a
# container, policy-rc.d keeps it from starting; the tests start their own.
need_test_programs() {
    if [ "$(id -u)" -eq 0 ] && ! has_sshd; then
        if has_systemd; then
            say "no SSH server is installed, and systemd would keep a new one running: tests/contract will be skipped"
        else
            say "installing an SSH server for tests/contract"
            install_unstarted openssh-server || say "could not install openssh-server: tests/contract will be skipped"
        fi
    fi
    if [ "$(id -u)" -eq 0 ] && ! has_systemd; then
        for program in sudo tcsh; do
            command -v "$program" > /dev/null 2>&1 && continue
            say "installing $program for tests/contract"
            apt_install "$program" || say "could not install $program: some of tests/contract will be skipped"
        done
    fi
    if ! command -v ssh > /dev/null 2>&1; then
        say "installing an SSH client for the tests of ~/.ssh/config"
        apt_install openssh-client || say "could not install openssh-client: tests that run ssh will be skipped"
    fi
    if ! command -v shellcheck > /dev/null 2>&1; then
        say "installing shellcheck"
        apt_install shellcheck || say "could not install shellcheck: shell scripts will not be checked"
    fi
    if ! command -v age > /dev/null 2>&1; then
        say "installing age for the encryption tests"
        apt_install age || say "could not install age: the encryption tests will be skipped"
    fi
    for browser in chromium chromium-browser google-chrome; do
        ! command -v "$browser" > /dev/null 2>&1 || return 0
    done
    say "installing Chromium for the HTML report tests"
    apt_install chromium || say "could not install chromium: the HTML report tests will be skipped"
}

# Install what the remaining tests need, because the release gate may not skip them.
need_gate_programs() {
    for program in zsh:zsh csh:csh fish:fish ksh:ksh php:php-cli strace:strace gpg:gnupg ss:iproute2; do
        command -v "${program%:*}" > /dev/null 2>&1 && continue
        say "installing ${program#*:}"
        apt_install "${program#*:}" || die "could not install ${program#*:}"
    done
    need_postgresql 17 18
    need_pgbouncer || say "could not compile PgBouncer: migration needs pgbouncer 1.24 or later on the PATH"
    [ ! -e /usr/lib/postgresql/15/lib/pg_cron.so ] || return 0
    # Under systemd, the server that comes with it would start at every boot
    if has_systemd || ! (install_unstarted postgresql-15-cron); then
        say "migration needs postgresql-15-cron: install it from Debian 12 or PGDG"
    fi
}

# Install packages without starting their services: invoke-rc.d consults this program, and exit code 101 forbids it.
POLICY=/usr/sbin/policy-rc.d
install_unstarted() {
    if [ -e "$POLICY" ]; then
        apt_install "$@"
        return
    fi
    trap 'rm -f "$POLICY"' EXIT
    trap 'exit 130' INT TERM
    printf '#!/bin/sh\nexit 101\n' > "$POLICY"
    chmod 755 "$POLICY"
    status=0
    apt_install "$@" || status=$?
    rm -f "$POLICY"
    trap - EXIT INT TERM
    return "$status"
}

# Install these major versions of PostgreSQL for tests/migration, where an unprivileged user can run them.
need_postgresql() {
    for major; do
        prefix=/var/tmp/kbpg-postgresql-$(id -u)/$major
        if [ -x "/usr/lib/postgresql/$major/bin/initdb" ]; then continue; fi
        if [ ! -x "$prefix/bin/initdb" ]; then
            say "installing PostgreSQL $major"
            micromamba create --yes --quiet --override-channels --channel conda-forge --prefix "$prefix" \
                "postgresql=$major" ||
                die "could not install PostgreSQL $major" "install postgresql-$major, or micromamba"
        fi
        [ -f "$prefix/lib/hypopg.so" ] || build_hypopg "$prefix" ||
            say "could not build hypopg for PostgreSQL $major: the tests of index advice will be skipped"
    done
}

# unpack_debian_source PATH SHA256: download a source archive from Debian's pool, and unpack it here.
unpack_debian_source() {
    archive=$(apt-get indextargets --format "\$(REPO_URI)" 'Label: Debian' | head -n 1)
    /usr/lib/apt/apt-helper -qq -o APT::Sandbox::User=root download-file "$archive$1" source.tar.gz "SHA256:$2" &&
        tar -xzf source.tar.gz --strip-components=1
}

# Compile Debian's source of hypopg for the PostgreSQL in $1. conda-forge's headers expect xlocale.h.
HYPOPG_SOURCE=pool/main/h/hypopg/hypopg_1.4.2.orig.tar.gz
HYPOPG_SHA256=30596ca3d71b33af53326cdf27ed9fc794dc6db33864c531fde1e48c1bf7de7d
build_hypopg() (
    scratch=$(mktemp -d) || exit
    trap 'rm -rf "$scratch"' EXIT
    cd "$scratch" || exit
    echo '#include <locale.h>' > xlocale.h
    unpack_debian_source $HYPOPG_SOURCE $HYPOPG_SHA256 &&
        make --silent install PG_CONFIG="$1/bin/pg_config" CC=gcc CFLAGS=-fPIC LDFLAGS= with_llvm=no
)

# Compile Debian 13's PgBouncer for tests/migration. Debian 12's is too old, and conda-forge has none.
PGBOUNCER_SOURCE=pool/main/p/pgbouncer/pgbouncer_1.24.1.orig.tar.gz
PGBOUNCER_SHA256=da72a3aba13072876d055a3e58dd4aba4a5de4ed6148e73033185245598fd3e0
need_pgbouncer() (
    program=/var/tmp/kbpg-pgbouncer-$(id -u)/pgbouncer
    [ ! -x "$program" ] || exit 0
    say "compiling PgBouncer"
    scratch=$(mktemp -d) || exit
    trap 'rm -rf "$scratch"' EXIT
    cd "$scratch" || exit
    apt_install libevent-dev pkg-config socat &&
        unpack_debian_source $PGBOUNCER_SOURCE $PGBOUNCER_SHA256 &&
        ./configure --quiet --without-cares --without-openssl > /dev/null &&
        make --silent pgbouncer > /dev/null &&
        install -D pgbouncer "$program"
)

# Install a PostgreSQL with pgvector for tests/unit/advice. conda-forge has no current pgvector for version 16.
need_pgvector() {
    prefix=/var/tmp/kbpg-postgresql-$(id -u)/pgvector
    [ ! -f "$prefix/lib/vector.so" ] || return 0
    say "installing PostgreSQL with pgvector"
    micromamba create --yes --quiet --override-channels --channel conda-forge --prefix "$prefix" \
        postgresql=18 'pgvector>=0.8'
}

# Install MinIO, the S3 server that tests/lab/s3.py runs on a lab host.
need_minio() {
    prefix=/var/tmp/kbpg-minio-$(id -u)
    [ ! -x "$prefix/bin/minio" ] || [ ! -x "$prefix/bin/mc" ] || return 0
    say "installing MinIO"
    micromamba create --yes --quiet --override-channels --channel conda-forge --prefix "$prefix" \
        minio-server minio-client ||
        die "could not install MinIO" "install micromamba, or copy static builds of minio and mc to $prefix/bin"
}

# Install etcd for tests/patroni.
need_etcd() {
    prefix=/var/tmp/kbpg-etcd-$(id -u)
    [ ! -x "$prefix/bin/etcd" ] || return 0
    say "installing etcd"
    micromamba create --yes --quiet --override-channels --channel conda-forge --prefix "$prefix" etcd ||
        die "could not install etcd" "install micromamba, or copy etcd to $prefix/bin"
}
