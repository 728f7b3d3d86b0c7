"""Two hours of query history, which the collector's own code stores and reads. Times are minutes from its start."""

import time
from types import SimpleNamespace

from kbpg.common.units import DAY, MINUTE
from kbpg.on_host.codec import to_json
from kbpg.on_host.history.commands import build_handlers
from kbpg.on_host.history.minute import Counters, Minute, SessionGroup, Wait
from kbpg.on_host.history.model import Blocker, Statement
from kbpg.on_host.history.store import Store

MARKUP = "</script><img src=x onerror=alert(1)>"
LOOKUP = Statement(
    "kb_app", "shop", -8123456789012345678, "SELECT id, total\n  FROM orders WHERE customer_id = $1"
)
UPDATE = Statement("kb_app", "shop", 4211, "UPDATE stock SET quantity = quantity - $1 WHERE product_id = $2")
REPORT = Statement(
    "analyst",
    "shop",
    77,
    f'SELECT sum(total) AS "{MARKUP}\x1b[2J[red] password $a$" FROM orders',  # noqa: S608
)
PROBE = Statement("kb_admin", "postgres", 5, "SELECT pg_is_in_recovery()")
HOLDER = Blocker(4711, "import", "idle in transaction", Statement("kb_app", "shop", 9, "LOCK stock"))

GAP = range(70, 73)
LOCKED = range(80, 84)
INDEX_DROPPED = 95
FAILOVER = 105
END = 120


class SlowNight:
    def __init__(self, directory):
        self._start = (int(time.time()) // MINUTE - END) * MINUTE
        self._path = directory / "history.db"
        store = Store(self._path, 30 * DAY, 1 << 30)
        for number in range(END):
            for node in ("db-1", "db-2", "db-3"):
                if number not in GAP and (node != "db-1" or number < FAILOVER):
                    store.add(self._minute(node, number))
        store.close()

    def at(self, number):
        return self._start + number * MINUTE

    def iso(self, number):
        return time.strftime("%Y-%m-%dT%H:%M:%S+00:00", time.gmtime(self.at(number)))

    def answer_for_collectors(self, monkeypatch):
        handlers = build_handlers(self._path)

        def call(request):
            return request.parse_reply(to_json(handlers[request.command].function(request)))

        monkeypatch.setattr(
            "kbpg.capabilities.history.reader.CollectorClient", lambda host: SimpleNamespace(call=call)
        )

    def _minute(self, node, number):
        minute = Minute(node, self.at(number))
        sessions = []

        def run(statement, calls, microseconds, blocks):
            minute.usage[statement] = Counters(calls, calls * microseconds, calls, calls * blocks, 0, 0)

        run(PROBE, 60, 100, 0)
        if node == ("db-1" if number < FAILOVER else "db-2"):
            minute.became_primary_at = minute.start if number in (0, FAILOVER) else None
            run(LOOKUP, 6000, 100 if number == INDEX_DROPPED - 1 else 50, 4)
            run(UPDATE, 3000, 10_000 + 1000 * (number % 3), 6)
            sessions.append(SessionGroup(Wait(UPDATE, "CPU", "CPU"), 1))
            if number in LOCKED:
                run(UPDATE, 3000, 170_000, 6)
                sessions.append(SessionGroup(Wait(UPDATE, "Lock", "relation"), 8, HOLDER))
            if number >= INDEX_DROPPED:
                run(LOOKUP, 6000, 30_000, 8300)
                sessions.append(SessionGroup(Wait(LOOKUP, "IO", "DataFileRead"), 3))
        if node == "db-3" and number >= FAILOVER:
            run(REPORT, 2, 30_000_000, 8300)
            sessions.append(SessionGroup(Wait(REPORT, "CPU", "CPU"), 1))
        minute.add_sample(sessions, MINUTE)
        return minute
