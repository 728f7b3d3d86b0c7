"""Connection formats, read back by their language, a shell or libpq."""

import ast
import re
import shutil
import subprocess
from dataclasses import replace
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest
import yaml
from psycopg.conninfo import conninfo_to_dict
from tests.fakes.small_cluster import CREDENTIALS, context

from kbpg.common.errors import UsageError
from kbpg.common.secret import Secret
from kbpg.services.connection_strings import FAST_DETECTION_FORMATS, FORMATS, Endpoint, UriKind

AWKWARD = "p@s:s/w%o#r d'q\"b\\cé$HOME`x <%= 1 %> ${HOME} ;&+*!"
CA = "/home/a user/it's/ca.crt"
BOTH = Endpoint(("192.0.2.11", "192.0.2.12"), 6432, "shop", "it's me", Secret(AWKWARD), CA, pooled=True)
LEADER = Endpoint(("192.0.2.11", "192.0.2.12"), 5432, "shop", "shop", Secret(AWKWARD), CA, read_write=True)
READERS = Endpoint(("192.0.2.11", "192.0.2.12"), 5433, "shop", "shop", Secret(AWKWARD), CA, read_only=True)
ASKED = "-c default_transaction_read_only=on"


def written(name: str, to: Endpoint = BOTH) -> str:
    return FORMATS[name].write(to)


def url(text: str) -> tuple[str | None, str | None, str, dict[str, str]]:
    """Return user, password, database and options of a URL."""
    parts = urlsplit(text)
    user, _, password = parts.netloc.rpartition("@")[0].partition(":")
    return unquote(user), unquote(password), unquote(parts.path[1:]), dict(parse_qsl(parts.query))


def run(*argv: str, given: str = "") -> str:
    done = subprocess.run(argv, input=given, capture_output=True, text=True, encoding="utf-8", timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout


def assert_libpq_reads(read: dict[str, str | int | None], to: Endpoint = BOTH) -> None:
    assert (read["host"], str(read["port"])) == ("192.0.2.11,192.0.2.12", str(to.port))
    assert (read["sslmode"], read["sslrootcert"]) == ("verify-full", CA)
    assert (read["keepalives_idle"], read["keepalives_interval"], read["keepalives_count"]) == (
        "10",
        "5",
        "4",
    )


@pytest.mark.parametrize("name", FORMATS)
def test_a_password_is_masked_unless_requested(name: str) -> None:
    hidden = Endpoint(("192.0.2.11",), 6432, "shop", "shop", None, CA, pooled=True)
    text = written(name, hidden)
    assert "***" in text
    assert "%2A" not in text


@pytest.mark.parametrize("name", FORMATS)
def test_every_server_is_verified_unless_tls_is_off(name: str) -> None:
    assert "verify-full" in written(name)
    assert "ssl" not in written(name, Endpoint(("192.0.2.11",), 6432, "shop", "shop")).lower()


@pytest.mark.parametrize("name", ["node", "pq", "asyncpg", "go"])
def test_urls_have_only_options_that_their_drivers_support(name: str) -> None:
    own = {"go": {"connect_timeout"}, "pq": {"binary_parameters"} if BOTH.pooled else set()}
    known = {"sslmode", "sslrootcert"} | own.get(name, set())
    user, password, database, options = url(written(name))
    assert (user, password, database) == (BOTH.user, AWKWARD, "shop")
    assert set(options) == known
    assert options["sslrootcert"] == CA
    assert url(written(name, READERS))[3]["options"] == ASKED
    asked = url(written(name, LEADER))[3].get("target_session_attrs")
    assert asked == (None if name in ("node", "pq") else "read-write")


@pytest.mark.parametrize("name", FORMATS)
def test_single_address_formats_have_a_warning(name: str) -> None:
    has_warning = any("contains only 192.0.2.11" in note for note in FORMATS[name].notes(BOTH))
    assert has_warning == (name in ("node", "pq", "env", "docker"))
    assert has_warning or "192.0.2.12" in written(name)
    balanced = Endpoint(("192.0.2.10",), 6432, "shop", "shop")
    assert FORMATS[name].notes(balanced) == []


def test_asyncpg_has_a_note_about_its_reset_only_for_pgbouncer() -> None:
    (note,) = FORMATS["asyncpg"].notes(BOTH)
    assert "RESET ALL" in note
    assert FORMATS["asyncpg"].notes(LEADER) == []


def test_jdbc() -> None:
    prefix, _, rest = written("jdbc", LEADER).partition(":")
    assert prefix == "jdbc"
    assert urlsplit(rest).netloc == "192.0.2.11:5432,192.0.2.12:5432"
    options = dict(parse_qsl(urlsplit(rest).query, strict_parsing=True))
    assert (options["user"], options["password"], options["sslrootcert"]) == ("shop", AWKWARD, CA)
    assert options["targetServerType"] == "primary"


def test_sqlalchemy_names_hosts_as_options() -> None:
    parts = urlsplit(written("sqlalchemy"))
    assert [value for name, value in parse_qsl(parts.query) if name == "host"] == [
        "192.0.2.11:6432",
        "192.0.2.12:6432",
    ]
    assert url(written("sqlalchemy"))[:3] == (BOTH.user, AWKWARD, "shop")


def test_django_is_python() -> None:
    name, _, value = written("django").partition(" = ")
    database = ast.literal_eval(value)["default"]
    assert name == "DATABASES"
    assert (database["USER"], database["PASSWORD"], database["NAME"]) == (BOTH.user, AWKWARD, "shop")
    assert_libpq_reads({"host": database["HOST"], "port": database["PORT"], **database["OPTIONS"]})
    assert database["DISABLE_SERVER_SIDE_CURSORS"] is True
    assert "CURSORS" not in written("django", LEADER)


def test_rails_is_yaml_without_templates() -> None:
    text = written("rails")
    database = yaml.safe_load(text)["production"]
    assert "<%" not in text
    assert (database["username"], database["password"]) == (BOTH.user, AWKWARD)
    assert_libpq_reads(database)
    assert database["prepared_statements"] is False
    assert "prepared_statements" not in written("rails", LEADER)


def test_rails_migrates_over_a_direct_connection_with_its_lock() -> None:
    pooled = Endpoint.from_inventory(context().inventory, CREDENTIALS, fast_detection=True)
    direct = Endpoint.from_inventory(context().inventory, CREDENTIALS, UriKind.DIRECT)
    text = written("rails", pooled)
    assert "advisory_locks" not in text
    shared, for_tasks, for_the_application, _ = re.split("<%.*%>", text)
    assert yaml.safe_load(shared + for_tasks) == yaml.safe_load(written("rails", direct))
    database = yaml.safe_load(shared + for_the_application)["production"]
    assert (database["port"], database["prepared_statements"]) == (6432, False)
    assert "target_session_attrs" not in database


def without_semicolon(name: str) -> tuple[str, list[str]]:
    """Return a program that prints its driver's arguments, and the command that runs it."""
    if name == "perl":
        return f"package DBI; sub connect {{ shift; print join qq(\\0), @_[0..2] }} {written(name)};", [
            "perl"
        ]
    stub = "const ATTR_ERRMODE=0, ERRMODE_EXCEPTION=0, ATTR_TIMEOUT=0, PGSQL_ATTR_DISABLE_PREPARES=0;"
    show = 'function __construct(...$all) { echo join("\\0", array_slice($all, 0, 3)); }'
    return f"<?php class PDO {{ {stub} {show} }} {written(name)};", ["php", "-n"]


@pytest.mark.external
@pytest.mark.parametrize("name", ["perl", "php"])
def test_perl_and_php_read_back_the_values(name: str) -> None:
    program, argv = without_semicolon(name)
    if not shutil.which(argv[0]):
        pytest.skip(f"needs {name}")
    source, user, password = run(*argv, given=program).split("\0")
    assert (user, password) == (BOTH.user, AWKWARD)
    words = source.removeprefix("pgsql:").removeprefix("dbi:Pg:").replace(";", " ")
    assert_libpq_reads(dict(conninfo_to_dict(words)))


@pytest.mark.parametrize(("name", "option"), [("php", "DISABLE_PREPARES => true"), ("perl", "prepare => 0")])
def test_server_side_prepares_are_disabled_behind_pgbouncer(name: str, option: str) -> None:
    assert option in written(name)
    assert option not in written(name, LEADER)


@pytest.mark.parametrize("name", ["perl", "php"])
def test_a_semicolon_is_refused_for_perl_and_php(name: str) -> None:
    with pytest.raises(UsageError, match="end of an option"):
        written(name, Endpoint(("192.0.2.11",), 6432, "shop", "shop", ca_file="/a;b/ca.crt"))


def environment(text: str, shell: str) -> dict[str, str]:
    """Return the variables that a shell has after it has read a file."""
    script = 'set -a; eval "$(cat)"; exec env -0'
    found = run("env", "-i", shutil.which(shell) or shell, "-c", script, given=text)
    return dict(each.split("=", 1) for each in found.split("\0") if each)


@pytest.mark.external
@pytest.mark.parametrize("shell", ["sh", "bash"])
@pytest.mark.parametrize("password", ["plain", 'a b#c$d`e"f', "it's", "é", AWKWARD, "a\\b", "${HOME}"])
def test_shells_read_the_env_file(shell: str, password: str) -> None:
    to = Endpoint(BOTH.hosts, 6432, "shop", "shop", Secret(password), CA)
    found = environment(written("env", to), shell)
    assert url(found["DATABASE_URL"])[1] == password
    assert found["PGHOST"] == "192.0.2.11,192.0.2.12"
    assert found["PGSSLROOTCERT"] == CA
    # Omitted where shells and dotenv libraries have no common syntax
    assert found.get("PGPASSWORD", password) == password
    assert ("PGPASSWORD" in found) == (password not in (AWKWARD, "a\\b", "${HOME}"))


def test_the_docker_env_file_has_unquoted_values() -> None:
    lines = dict(line.split("=", 1) for line in written("docker").splitlines())
    assert lines["PGPASSWORD"] == AWKWARD
    assert url(lines["DATABASE_URL"])[1] == AWKWARD
    assert lines["PGSSLROOTCERT"] == CA


def test_environment_variables_of_read_only_and_read_write_endpoints() -> None:
    assert "PGOPTIONS='-c default_transaction_read_only=on'" in written("env", READERS).splitlines()
    assert "PGTARGETSESSIONATTRS=read-write" in written("env", LEADER).splitlines()


@pytest.mark.parametrize("name", FORMATS)
def test_only_fast_detection_limits_how_long_sent_data_may_wait(name: str) -> None:
    assert "tcp_user_timeout" not in written(name)
    fast = written(name, replace(BOTH, fast_detection=True))
    assert ("tcp_user_timeout" in fast) == (name in FAST_DETECTION_FORMATS)


def test_jdbc_waits_for_a_held_connection_and_does_not_limit_queries() -> None:
    options = dict(parse_qsl(written("jdbc", LEADER).partition("?")[2]))
    timeouts = {name: value for name, value in options.items() if name.endswith("Timeout")}
    assert timeouts == {"connectTimeout": "15", "sslResponseTimeout": "15000"}
