"""Roles that are locked or changed with SQL, while the application keeps PgBouncer's server connections open."""

from contextlib import ExitStack, closing

import psycopg
from tests.lab.faults import await_promotion, pooler, primary_and_replicas, psql, undone

REFUSED = "SASL authentication failed"
"""PgBouncer's own message. PostgreSQL's are different."""
NEW_PASSWORD = "changed-with-sql"


def log_in(cluster, proxy, password):
    login = {"dbname": "keybuzz", "user": "kb_app", "password": password}
    return psycopg.connect(
        host=cluster.addresses[proxy], port=6432, autocommit=True, connect_timeout=5, **login
    )


def is_refused(cluster, proxy, password):
    try:
        log_in(cluster, proxy, password).close()
    except psycopg.OperationalError as error:
        return REFUSED in str(error)
    return False


def test_changes_made_with_sql_apply_to_new_logins(cluster):
    primary, *replicas = primary_and_replicas(cluster)
    old = cluster.credentials["POSTGRES_APP_PASS"]

    def await_logins(password, *, refused):
        def is_applied():
            return all(is_refused(cluster, proxy, password) == refused for proxy in cluster.proxies)

        cluster.until(is_applied, 60, f"new logins are {'refused' if refused else 'accepted'}", interval=1)

    with ExitStack() as stack:
        sessions = [stack.enter_context(closing(log_in(cluster, proxy, old))) for proxy in cluster.proxies]
        for each in sessions:
            each.execute("begin")

        psql(cluster, primary, "alter role kb_app nologin")
        await_logins(old, refused=True)

        cluster.apply()  # it restores LOGIN, and PgBouncer must not lag behind
        assert not any(is_refused(cluster, proxy, old) for proxy in cluster.proxies)

        psql(cluster, primary, "alter role kb_app valid until '2001-01-01'")
        await_logins(old, refused=True)

        psql(cluster, primary, f"alter role kb_app valid until 'infinity' password '{NEW_PASSWORD}'")
        await_logins(NEW_PASSWORD, refused=False)
        assert all(is_refused(cluster, proxy, old) for proxy in cluster.proxies)
        assert [each.execute("select current_user").fetchone() for each in sessions] == [("kb_app",)] * 2

    planned = cluster.changed(cluster.kbpg("plan", "--json"))
    on_proxies = [resource for place, resource in planned if place in cluster.proxies]
    assert [each for each in on_proxies if not each.startswith("probe:")] == []  # these use the old password

    proxy = cluster.proxies[0]
    pooler(cluster, proxy, "PAUSE")
    try:
        log_in(cluster, proxy, NEW_PASSWORD).close()
    finally:
        pooler(cluster, proxy, "RESUME")

    with undone(cluster, primary, "docker kill patroni", "docker start patroni"):
        with closing(log_in(cluster, proxy, NEW_PASSWORD)):
            assert is_refused(cluster, proxy, old)
        await_promotion(cluster, replicas)
        with closing(log_in(cluster, proxy, NEW_PASSWORD)) as session:
            assert session.execute("select pg_is_in_recovery()").fetchone() == (False,)
