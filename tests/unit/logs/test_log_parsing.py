"""Levels, multi-line entries, probes and passwords. The lines are taken from the real services."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.small_cluster import context

from kbpg.common.secret import Secret
from kbpg.engine.journal import Redactor
from kbpg.on_host.log_parsing.entries import MAX_ENTRY_LENGTH, EntryAssembler
from kbpg.on_host.log_parsing.formats import without_time
from kbpg.on_host.log_parsing.lines import EPOCH, LineSplitter, LogLine
from kbpg.on_host.log_parsing.masking import mask_passwords
from kbpg.operations.logs.filters import Probes

SERVER = "2026-12-31 18:49:50.553 UTC [828] "
SESSION = f"{SERVER}kb_app@keybuzz [unknown] "
PATRONI = "2026-12-31 18:32:41,705 "


def entries(*lines):
    assembler = EntryAssembler()
    complete = [entry for line in lines for entry in assembler.add(LogLine(EPOCH, line))]
    return complete + assembler.flush()


@pytest.mark.parametrize(
    ("prefix", "message", "level"),
    [
        (SERVER[:28], "[828] LOG:  statement: select 'ERROR:  no'", "info"),
        (SERVER[:28], "[690] kb_admin@postgres Patroni restapi FATAL:  connection to client lost", "error"),
        (SERVER[:28], "[681] LOG:  server process (PID 7) was terminated by signal 9: Killed", "error"),
        (SERVER[:28], "[681] (archiver) \tLOG:  archive command failed with exit code 1", "error"),
        ("", "<another prefix>PANIC:  could not write to file", "critical"),
        (f"{PATRONI}WARNING: ", "Retry got exception: FATAL:  the database system is starting up", "warning"),
        (f"{SERVER}WARNING ", "C-0x55874b4c9a00: pooler error: server conn crashed?", "warning"),
        ("[ALERT]    (14) : ", "proxy 'primary' has no server available!", "error"),
        ("[NOTICE]   (7) : ", "Loading success.", "info"),
        ("", '{"level":"info","msg":"failed to detect default host"}', "info"),
        ("time=2026-12-31T22:32:28.623Z level=WARN ", 'msg="Error loading config"', "warning"),
        ("ts=2026-12-31T22:32:30.649Z caller=main.go:527 level=error ", 'msg="x"', "error"),
        ("Thu Dec 31 22:32:29 2026: ", "Starting Keepalived v2.3.3 (03/30,2025)", "info"),
        ("2026-12-31 18:32:41 ", "the backup from db-2 failed: timeout", "error"),
        ("", "kbpg watchdog: Patroni has not renewed the leader lock for 6.1 s: killing it", "error"),
    ],
)
def test_level_and_message(prefix, message, level):
    (entry,) = entries(prefix + message)
    assert str(entry.heading.level) == level
    assert without_time(entry.text) == message


def test_an_entry_stays_together_around_a_line_of_another_program():
    error, other = entries(
        f"{SESSION}ERROR:  permission denied",
        f"{SESSION}STATEMENT:  alter role a password",
        "server signaled",
        "\t'hunter2'",
    )
    assert without_time(error.masked_text()).endswith("denied\nSTATEMENT:  alter role a password\n\t'***'")
    assert other.text == "server signaled"


def test_the_error_of_a_tool_keeps_its_own_lines():
    _, error = entries(f"{PATRONI}INFO: Lock owner: db-1", "pg_rewind: error: refused", "\tIs it running?")
    assert error.text.endswith("Is it running?")


def test_a_traceback_belongs_to_its_error():
    lines = [
        f"{PATRONI}ERROR: Exception when working with leader",
        "Traceback (most recent call last):",
        "    raise last_ex.with_traceback(None)",
        "psycopg.OperationalError: connection failed: FATAL:  the database system is starting up",
        "\tIs the server running on that host and accepting TCP/IP connections?",
        "",
        "During handling of the above exception, another exception occurred:",
        "Traceback (most recent call last):",
        "socket.gaierror: [Errno -2] Name or service not known",
    ]
    assert [each.text for each in entries(*lines, "server promoting")] == [
        "\n".join(lines),
        "server promoting",
    ]


def test_a_line_is_never_shown_without_its_beginning():
    assert entries("\t'hunter2'") == []
    assembler = EntryAssembler()
    assembler.add(LogLine(EPOCH, "LOG:  statement: alter role a password"))
    assembler.flush()
    assembler.add(LogLine(EPOCH, "\t'hunter2'"))
    assert assembler.flush()[0].masked_text().endswith("password\n\t'***'")


def test_truncation_reveals_no_part_of_a_known_secret():
    (entry,) = entries("x" * (MAX_ENTRY_LENGTH - 8) + "hunter2-and-more", "\thunter2")
    assert entry.masked_text(Redactor([Secret("hunter2-and-more")]).mask).endswith("xx … (truncated)")


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_lines_are_joined_across_chunks_and_dockers_pieces(size):
    data = f"{EPOCH} é pass{EPOCH} word\n{EPOCH} \nError: gone\n".encode()
    splitter = LineSplitter()
    lines = [line.text for at in range(0, len(data), size) for line in splitter.split(data[at : at + size])]
    assert lines == ["é password", ""]
    assert splitter.error == "Error: gone"


@pytest.mark.parametrize(
    ("line", "is_probe"),
    [
        (f"{PATRONI}INFO: no action. I am (db-1), the leader with the lock", True),
        (f"{PATRONI}INFO: promoted self to leader by acquiring session lock", False),
        (f"{SESSION}LOG:  connection received: host=[local]", True),
        (f"{SESSION}LOG:  connection received: host=192.0.2.7 port=4", False),
        (f"{SESSION}LOG:  connection authorized: user=kbpg_metrics database=postgres", True),
        (
            f"{SESSION}LOG:  connection authorized: user=kb_admin database=a application_name=kbpg history",
            True,
        ),
        (f"{SESSION}LOG:  connection authorized: user=kb_admin database=a application_name=psql", False),
        (f"{SERVER}kb_admin@postgres kbpg LOG:  disconnection: session time: 0:00:00.2 user=kb_admin", True),
        (f"{SERVER}kb_app@keybuzz kbpg-read LOG:  disconnection: session time: 0:00:09.2 user=kb_app", False),
        (f"{SERVER}kb_admin@postgres kbpg LOG:  statement: drop role a", False),
        (f"{SERVER}kbpg_metrics@postgres [unknown] FATAL:  password authentication failed", False),
        ("/var/run/postgresql:5432 - accepting connections", True),
        (f"{SERVER}(client backend) kbpg\tLOG:  disconnection: session time: 0:00:00.2 user=kb_admin", True),
        (f"{SERVER}(client backend) kbpg LOG:  disconnection: \tLOG:  statement: drop role a", False),
        (f"{SERVER}(client backend) a\tLOG:  statement: drop role a --@b kbpg LOG:  disconnection: ", False),
        ("/var/run/postgresql:5432 - no response", False),
    ],
)
def test_probes(line, is_probe):
    assert (entries(line)[0] in Probes(context().inventory)) == is_probe


@pytest.mark.parametrize(
    "text",
    [
        "alter role a PASSWORD'hunter2'",
        "ALTER ROLE a VALID UNTIL 'infinity'PASSWORD 'hunter2'",
        "ALTER ROLE a VALID UNTIL 'infinity'PASSWORD'hunter2'",
        "ALTER ROLE a VALID UNTIL 'infinity'PASSWORD$$hunter2$$",
        "ALTER ROLE a VALID UNTIL 'infinity'PASSWORD hunter2",
        "ALTER ROLE a CONNECTION LIMIT 5PASSWORD 'hunter2'",
        'alter role "a"password hunter2',
        'alter role a password"hunter2"',
        "CONTEXT:  unnamed portal parameter $1 = 'hunter2'\nSTATEMENT:  update a set password = $1",
        "CONTEXT:  portal \"p\" parameter $2 = 'a\n\thunter2'\nSTATEMENT:  update a set password = $2",
        "DETAIL:  Failing row contains (1, hunter2).\nSTATEMENT:  update a set password = 'hunter2'",
        "DETAIL:  Key (password)=(hunter2) already exists.\nSTATEMENT:  update a set password = $1",
        pytest.param(f"postgresql://me:{'hunter2' * 200}@host", id="long URI"),
        "alter role a password E'a\\'hunter2'",
        "alter role a password 'a\\'; alter role b password 'hunter2'",
        "alter role a password U&'hunter2'",
        "alter role a password $x$a$$hunter2$x$",
        "alter role a password $$hunter2",
        "alter role a password 'a'\n\t'hunter2'",
        "alter role a password 'a' -- more\n\t'hunter2'",
        "alter role a password /* it's /* new */ */ 'hunter2'",
        'alter role a password "hunter2"',
        'ERROR:  syntax error at or near "hunter2"\nSTATEMENT:  create user a with password hunter2;',
        'ERROR:  unrecognized role option "hunter2"\nSTATEMENT:  create role a hunter2',
        'ERROR:  unrecognized role option "identified"\nSTATEMENT:  create user a identified by "hunter2"',
        "ERROR:  unterminated quoted string at or near \"'hunter2\"\nSTATEMENT:  alter role a 'hunter2",
        "execute 'alter role a password ''hunter2'''",
        "execute 'alter role a password ' || quote_literal('hunter2')",
        "execute format('alter role a password %L', 'hunter2')",
        "create user mapping for a server s options (\"password\" 'hunter2')",
        "create subscription s connection 'host=a password=hunter2' publication p",
        "create subscription s connection 'host=a password = ''a hunter2''' publication p",
        "update a set password = crypt('!a hunter2', gen_salt('bf'))",
        "update a set password = public.digest( 'hunter2', 'sha1' )",
        "LOG:  execute s: update a set password = $2 where b = $1\nDETAIL:  Parameters: $1 = '1', $2 = 'hunter2'",
        "CONTEXT:  portal with parameters: $1 = 'a\n\thunter2'\nSTATEMENT:  update a set password = md5($1)",
        "host=a sslpassword='a \\' hunter2'",
        "host=a password=a\\ hunter2",
        'PGPASSWORD="a hunter2" psql',
        '{"password": "a hunter2"}',
        "{'password': 'a hunter2'}",
        "postgresql://me@server:a@/hunter2@host/db",
        "postgresql://host/db?password=hunter2&a=b",
        "SCRAM-SHA-256$4096:hunter2$hunter2:hunter2",
    ],
)
def test_passwords_are_masked(text):
    assert "hunter2" not in mask_passwords(text)


@given(st.text("'\\$\n\t -;\"a@=", max_size=8), st.text("'\\$\n -;a", max_size=4), st.integers(0, 2))
def test_any_password_is_masked_at_any_depth_of_quoting(before, after, depth):
    def quoted(text):
        return "'" + text.replace("'", "''") + "'"

    text = f"alter role a password {quoted(f'{before}hunter2{after}')};" * 2
    for _ in range(depth):
        text = f"execute {quoted(text)}"
    assert "hunter2" not in mask_passwords(text)


@pytest.mark.parametrize(
    "text",
    [
        'password authentication failed for user "a"',
        'column "password" of relation "a" does not exist',
        "alter role a password '***' valid until 'infinity'",
        "alter role a password null login",
        "alter role a set search_path = 'shop'; drop table orders",
        "alter user mapping for a server s options (***); drop table orders",
        "ERROR:  syntax error at or near \"'a'\"\nSTATEMENT:  create table users 'a'",
        "connection 'host=a password=*** port=5' publication p",
        "update a set password = $1 where b = 'password'",
        "LOG:  execute s: select password from a where b = $1\nDETAIL:  parameters: $1 = '7'",
        "GET https://192.0.2.1:8008/patroni as a@b",
    ],
)
def test_other_text_is_kept(text):
    assert mask_passwords(text) == text
