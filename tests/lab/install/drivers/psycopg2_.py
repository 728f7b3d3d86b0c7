"""psycopg2: `kbpg uri --show-password | python psycopg2_.py`. It has only SQL-level prepared statements."""

import sys
import threading

import psycopg2
from rows import SLEEP, run

uri = sys.stdin.read().strip()
connection = psycopg2.connect(uri)


def ask(sql, *values):
    global connection
    if connection.closed:
        connection = psycopg2.connect(uri)
    with connection, connection.cursor() as cursor:
        cursor.execute(sql, values)
        return cursor.fetchone() if cursor.description else None


def cancel():
    threading.Timer(0.5, connection.cancel).start()
    try:
        ask(SLEEP)
    except psycopg2.errors.QueryCanceled:
        return True
    return False


run("rows_psycopg2", ask, cancel)
