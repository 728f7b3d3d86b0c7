"""Thousands of PgBouncer clients in one thread. Each keeps one connection, and writes numbered rows."""

import asyncio
import random
import resource
import threading
from contextlib import contextmanager
from dataclasses import dataclass, field

import psycopg

CONCURRENT_LOGINS = 20
DEADLINE = 300


@dataclass(frozen=True)
class Account:
    database: str
    user: str
    password: str = field(repr=False)


@dataclass
class Client:
    number: int
    account: Account
    proxy: str
    acknowledged: int = 0


class Crowd:
    """`size` clients, spread over the accounts and proxies. Each writes once in `interval` seconds on average."""

    def __init__(self, lab, accounts, size, interval):
        self._lab = lab
        self._interval = interval
        self._accounts = accounts
        routes = [(account, proxy) for proxy in lab.proxies for account in accounts]
        self._clients = [Client(number, *routes[number % len(routes)]) for number in range(size)]
        self._logins = asyncio.Semaphore(CONCURRENT_LOGINS)
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._write_all()), daemon=True)
        self._errors = []

    def start(self):
        _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        for account in self._accounts:
            with self._connect(account) as connection:
                connection.execute("create table crowd (client int, n int)")
        self._thread.start()

    def stop(self):
        self._stopping.set()
        self._thread.join(DEADLINE)

    def wait_until_each_has_written(self):
        """Fails if any client has ever had an error."""
        before = [client.acknowledged for client in self._clients]

        def has_ended():
            return self._errors or all(each.acknowledged > before[each.number] for each in self._clients)

        self._lab.until(has_ended, DEADLINE, "a row from every client", interval=0.5)
        assert not self._errors, f"{len(self._errors)} errors: {self._errors[:10]}"

    def assert_no_row_is_lost(self):
        stored = set()
        for account in self._accounts:
            with self._connect(account) as connection:
                stored.update(connection.execute("select client, n from crowd"))
        acknowledged = {(each.number, n) for each in self._clients for n in range(each.acknowledged)}
        print(f"{len(self._clients)} clients wrote {len(acknowledged)} rows")
        assert not acknowledged - stored

    def _connect(self, account):
        return psycopg.connect(**self._parameters(account, self._clients[0].proxy))

    def _parameters(self, account, proxy):
        return {
            "host": self._lab.addresses[proxy],
            "port": 6432,
            "dbname": account.database,
            "user": account.user,
            "password": account.password,
            "autocommit": True,
        }

    async def _write_all(self):
        writers = [asyncio.create_task(self._write(client)) for client in self._clients]
        await asyncio.to_thread(self._stopping.wait)
        for writer in writers:
            writer.cancel()
        await asyncio.wait(writers)

    async def _write(self, client):
        parameters = self._parameters(client.account, client.proxy)
        try:
            async with self._logins:
                connection = await psycopg.AsyncConnection.connect(**parameters)
            async with connection:
                while True:
                    row = (client.number, client.acknowledged)
                    await connection.execute("insert into crowd values (%s, %s)", row)
                    client.acknowledged += 1
                    await asyncio.sleep(self._interval * random.uniform(0.5, 1.5))  # noqa: S311
        except psycopg.Error as error:
            self._errors.append(f"{client.account.database} through {client.proxy}: {error}")


@contextmanager
def undisturbed_crowd(lab, accounts, *, size, interval):
    """All clients are connected during the block. None may get an error, or lose an acknowledged row."""
    crowd = Crowd(lab, accounts, size, interval)
    crowd.start()
    try:
        crowd.wait_until_each_has_written()
        yield crowd
        crowd.wait_until_each_has_written()
    finally:
        crowd.stop()
    crowd.assert_no_row_is_lost()
