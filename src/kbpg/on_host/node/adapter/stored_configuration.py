"""Patroni's configuration as its next start would read it, and logins with the passwords in it."""

from __future__ import annotations

import ssl
from contextlib import closing
from pathlib import Path

import urllib3
from patroni.config import Config
from patroni.request import PatroniRequest

from kbpg.on_host.node.adapter.settings import Settings
from patroni import psycopg

LOGIN_TIMEOUT = 10
REWIND_QUERY = """
select pg_catalog.pg_stat_file('PG_VERSION', false),
       pg_catalog.pg_read_binary_file('PG_VERSION'),
       pg_catalog.pg_read_binary_file('PG_VERSION', 0, 1, false),
       (select count(*) from pg_catalog.pg_ls_dir('.', false, false))
"""
DatabaseError = psycopg.Error


class InvalidConfiguration(Exception):
    """The message quotes nothing from the files, which contain passwords."""


class StoredConfiguration:
    def __init__(self, directory: str) -> None:
        try:
            self._config = Config(directory)
            postgresql = self._config["postgresql"]
            self._replication = postgresql["authentication"]["replication"]
            self._rewind = postgresql["authentication"]["rewind"]
            self.data_directory = Path(postgresql["data_dir"])
            self.programs = Path(postgresql["bin_dir"])
            self.port = int(postgresql["connect_address"].rpartition(":")[2])
        except OSError as error:
            raise InvalidConfiguration(f"cannot read {error.filename}: {error.strerror}") from error
        except Exception as error:
            raise InvalidConfiguration(f"the files in {directory} are incomplete or invalid") from error
        self._load_certificates()

    def _load_certificates(self) -> None:
        files = self._config["postgresql"].get("parameters", {})
        if "ssl_cert_file" not in files:
            return
        try:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(files["ssl_cert_file"], files["ssl_key_file"])
            context.load_verify_locations(files["ssl_ca_file"])
        except OSError as error:
            raise InvalidConfiguration(f"cannot load the certificates: {error.strerror}") from error

    def reaches_patroni(self, host: str, timeout: float) -> bool:
        """Any response counts, also one in the other TLS mode while that is being changed."""
        url = Settings(self._config).rest_url(host, "/liveness")
        try:
            PatroniRequest(self._config).request("GET", url, timeout=timeout, retries=False)
        except urllib3.exceptions.HTTPError as error:
            return not isinstance(error, urllib3.exceptions.ConnectTimeoutError)  # includes a refusal
        return True

    def try_replication(self, host: str) -> None:
        self._execute(host, self._replication | {"replication": "true"}, "IDENTIFY_SYSTEM")

    def try_rewind(self, host: str) -> None:
        self._execute(host, self._rewind, REWIND_QUERY)

    def _execute(self, host: str, login: dict[str, str], statement: str) -> None:
        connection = psycopg.connect(
            host=host,
            port=self.port,
            dbname="postgres",
            user=login["username"],
            application_name="kbpg",
            connect_timeout=LOGIN_TIMEOUT,
            **{name: value for name, value in login.items() if name != "username"},
        )
        with closing(connection), connection.cursor() as cursor:
            cursor.execute(statement.encode())
