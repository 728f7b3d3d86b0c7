"""Passwords and verifiers stay out of the PostgreSQL log, and are masked when log text is shown."""

import shlex
from contextlib import AbstractContextManager, nullcontext
from typing import Any, cast

import psycopg
import pytest
from psycopg.sql import SQL

from kbpg.common.errors import HostError
from kbpg.common.secret import Secret, mask_sql_passwords
from kbpg.credentials import scram
from kbpg.engine.journal import Redactor
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.sql import Login

LOGIN = Login("kb_admin", Secret("secret"), 5432, "postgres", former=Secret("of before"))
VERIFIER = scram.make_verifier(Secret("wonderful"))


class Host:
    name, address, trust = "db-1", "192.0.2.1", None
    min_timeout = 0.0

    def forward_port(self, port: int, *, address: str | None = None) -> AbstractContextManager[int]:
        return nullcontext(port)


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, str]]:
    """Return each connection's startup settings. Every login fails with a wrong password."""
    seen: list[dict[str, str]] = []

    def connect(*, options: str | None, **_: Any) -> None:
        words = shlex.split(options or "")
        assert words[::2] == ["-c"] * (len(words) // 2)
        seen.append(dict(word.split("=", 1) for word in words[1::2]))
        raise psycopg.OperationalError("password authentication failed")

    monkeypatch.setattr(psycopg, "connect", connect)
    return seen


def test_modifying_sql_disables_logging_with_current_and_previous_password(
    opened: list[dict[str, str]],
) -> None:
    with pytest.raises(HostError):
        sql.execute(cast(Reader, Host()), LOGIN, SQL("select 1"))
    wanted = {"statement_timeout": "30000", "role": "none", **sql.NO_LOGGING_SETTINGS}
    assert opened == [wanted, wanted]
    assert wanted["log_statement"] == "none"
    assert wanted["log_min_error_statement"] == "panic"


def test_modifying_sql_is_hidden_from_extensions_and_pg_stat_activity(
    opened: list[dict[str, str]],
) -> None:
    """Members of pg_monitor can read both. tests/lab/install/test_drift.py checks this on a real cluster."""
    with pytest.raises(HostError):
        sql.execute(cast(Reader, Host()), LOGIN, SQL("select 1"))
    unseen = {"pg_stat_statements.track_utility": "off", "pgaudit.log": "none", "track_activities": "off"}
    assert all(unseen.items() <= each.items() for each in opened)


@pytest.mark.parametrize(
    ("pooled", "wanted"), [(False, {"statement_timeout": "30000", "role": "none"}), (True, {})]
)
def test_read_connections_set_no_superuser_parameters(
    opened: list[dict[str, str]], pooled: bool, wanted: dict[str, str]
) -> None:
    with pytest.raises(psycopg.OperationalError), sql.connect(cast(Reader, Host()), LOGIN, pooled=pooled):
        pass
    assert opened == [wanted, wanted]


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        (
            "LOG:  statement: ALTER ROLE a PASSWORD 'hunter2';",
            "LOG:  statement: ALTER ROLE a PASSWORD '***';",
        ),
        ("alter role a password\n\t'hunter2' login", "alter role a password\n\t'***' login"),
        ("create user a encrypted password 'it''s' login", "create user a encrypted password '***' login"),
        (r"alter role a password E'hun\'ter2' login", "alter role a password '***' login"),
        ("alter role a password U&'hunter2'", "alter role a password '***'"),
        ("alter role a password 'hunter2\\'", "alter role a password '***'"),
        ("alter role a password 'hunter2", "alter role a password '***'"),
        ("alter role a password 'hunter2\\", "alter role a password '***'"),
        ("alter role a password $$hunter2$$ login", "alter role a password '***' login"),
        ("alter role a password $x$hun$$ter2$x$ login", "alter role a password '***' login"),
        ("alter role a password $x$hunter2", "alter role a password '***'"),
        (f"comment on x is '{VERIFIER}';", "comment on x is 'SCRAM-SHA-256$***';"),
        (f'"kb_app" "{VERIFIER}"', '"kb_app" "SCRAM-SHA-256$***"'),
        ("'md5" + "0a" * 16 + "'", "'md5***'"),
    ],
)
def test_password_in_any_statement_is_masked(text: str, shown: str) -> None:
    assert mask_sql_passwords(text) == shown
    assert Redactor().mask(text) == shown


@pytest.mark.parametrize(
    "text",
    [
        'password authentication failed for user "kb_app"',
        "ALTER ROLE a PASSWORD NULL",
        "the password of kb_app is stored as MD5",
        "SCRAM-SHA-256$",
        "password: differs → matches",
        "select 'x' as no_password, 'y'",
    ],
)
def test_text_without_a_password_is_unchanged(text: str) -> None:
    assert Redactor().mask(text) == text
