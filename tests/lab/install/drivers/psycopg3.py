"""psycopg 3: `kbpg uri --show-password | python psycopg3.py`."""

import sys
import threading

import psycopg
from rows import SLEEP, run

uri = sys.stdin.read().strip()
connection = psycopg.connect(uri)


def ask(sql, *values):
    global connection
    if connection.broken:
        connection = psycopg.connect(uri)
    with connection.transaction():
        cursor = connection.execute(sql, values, prepare=bool(values))
        return cursor.fetchone() if cursor.description else None


def cancel():
    threading.Timer(0.5, connection.cancel_safe).start()
    try:
        ask(SLEEP)
    except psycopg.errors.QueryCanceled:
        return True
    return False


run("rows_psycopg3", ask, cancel)
