"""A replica that falls behind while it counts as streaming, and commits that may wait for a standby."""

import select
from contextlib import closing, suppress

import psycopg
from tests.lab.faults import cut, psql

COMMIT_TIMEOUT = 5.0
ROWS = 100


def silencing_script(lab, primary, replica):
    """For the primary: drop the packets of the replica's present replication connection. A new one works."""
    query = f"select client_port from pg_stat_replication where application_name = '{replica}'"  # noqa: S608
    port = psql(lab, primary, query)
    address = lab.addresses[replica]
    return cut(f"OUTPUT -d {address} -p tcp --dport {port}", f"INPUT -s {address} -p tcp --sport {port}")


def silence_replication(lab, primary, replica):
    lab.sh(primary, silencing_script(lab, primary, replica))


class Batches:
    """Each batch is one transaction. `acknowledged` has the numbers of those whose commit has returned."""

    def __init__(self, lab):
        self._lab = lab
        self._sent = 0
        self.acknowledged = set()
        with lab.connect(lab.proxies[0], 6432) as connection:
            connection.execute("create table batches (batch int)")

    def write(self, host, port=5432):
        """Return whether the commit was acknowledged in time."""
        with closing(self._lab.connect(host, port)) as connection:
            return self.commit(connection)

    def commit(self, connection):
        self._sent += 1
        insert = f"insert into batches select {self._sent} from generate_series(1, {ROWS})"  # noqa: S608
        server = connection.pgconn
        server.send_query(insert.encode())
        while True:
            while not server.is_busy():
                result = server.get_result()
                if result is None:
                    self.acknowledged.add(self._sent)
                    return True
                assert result.status == psycopg.pq.ExecStatus.COMMAND_OK, result.error_message
            if not select.select([server.socket], [], [], COMMIT_TIMEOUT)[0]:
                return False
            server.consume_input()

    def assert_none_lost(self):
        self._lab.until(lambda: self._stored() is not None, 120, "a primary is reachable")
        stored = self._stored()
        lost = [batch for batch in self.acknowledged if stored.get(batch) != ROWS]
        assert not lost, f"{len(lost)} of {len(self.acknowledged)} acknowledged batches are lost"

    def _stored(self):
        with suppress(psycopg.OperationalError), self._lab.connect(self._lab.proxies[0], 5432) as connection:
            return dict(connection.execute("select batch, count(*) from batches group by 1").fetchall())
        return None
