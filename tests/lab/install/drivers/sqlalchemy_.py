"""SQLAlchemy with psycopg: `kbpg uri --format sqlalchemy --show-password | python sqlalchemy_.py`."""

import sys
import threading

from rows import SLEEP, run
from sqlalchemy import create_engine, exc

engine = create_engine(sys.stdin.read().strip(), pool_pre_ping=True)


def ask(sql, *values):
    with engine.begin() as connection:
        result = connection.exec_driver_sql(sql, values)
        return result.fetchone() if result.returns_rows else None


def cancel():
    with engine.connect() as connection:
        threading.Timer(0.5, connection.connection.driver_connection.cancel_safe).start()
        try:
            connection.exec_driver_sql(SLEEP)
        except exc.OperationalError as error:
            return type(error.orig).__name__ == "QueryCanceled"
    return False


run("rows_sqlalchemy", ask, cancel)
