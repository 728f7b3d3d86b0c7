"""Django: `kbpg uri --format django --show-password | python django_.py`."""

import sys
import threading

import django
from django.conf import settings
from django.db import OperationalError, close_old_connections, connection, transaction
from rows import SLEEP, run

read = {}
exec(sys.stdin.read(), read)  # noqa: S102 (it is what stands in settings.py)
settings.configure(DATABASES=read["DATABASES"])
django.setup()


def ask(sql, *values):
    close_old_connections()  # as between two requests
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(sql, values)
        return cursor.fetchone() if cursor.description else None


def cancel():
    connection.ensure_connection()
    threading.Timer(0.5, connection.connection.cancel).start()
    try:
        with connection.cursor() as cursor:
            cursor.execute(SLEEP)
    except OperationalError as error:
        return type(error.__cause__).__name__ == "QueryCanceled"
    return False


run("rows_django", ask, cancel)
