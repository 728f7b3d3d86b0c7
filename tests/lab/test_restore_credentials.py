"""Restored data is served with the current passwords and managed roles."""

from psycopg.conninfo import conninfo_to_dict
from tests.lab.backups import MARKS, sampling, shared_cluster, unique
from tests.lab.conftest import DB

pytestmark = MARKS


def logins(lab):
    values = lab.credentials
    return {(values[f"POSTGRES_{kind}USER"], values[f"POSTGRES_{kind}PASS"]) for kind in ("APP_", "SUPER")}


def rotate(cluster, *names):
    """Return the logins that the rotation revoked."""
    before = logins(cluster.lab)
    cluster.ok("credentials", "rotate", *names, "--yes")
    return before - logins(cluster.lab)


def manage_roles(cluster, *names):
    roles = [{"name": name, "grants": [{"on": "keybuzz", "access": "connect"}]} for name in names]
    cluster.apply(lambda settings: settings.update(roles=roles))


def drop_roles(cluster, *names):
    cluster.sql(f"drop owned by {', '.join(names)}; drop role {', '.join(names)}")


def restore_and_check_logins(cluster, options, revoked, roles):
    def revoked_but_accepted():
        return [user for user, password in revoked if cluster.accepts(user, password)]

    assert revoked
    with sampling(revoked_but_accepted, interval=0.5) as accepted:
        assert not cluster.json("restore", *options, "--yes").get("problems")
    assert revoked_but_accepted() == []
    assert not any(accepted), "a revoked password worked during the restore"
    current = dict(logins(cluster.lab))
    for role in roles:
        uri = cluster.json("uri", "--role", role, "--show-password")["uri"]
        current[role] = conninfo_to_dict(uri)["password"]
    assert [user for user, password in current.items() if not cluster.accepts(user, password)] == []
    assert [user for user in ("kb_app", *roles) if not cluster.accepts(user, current[user], 6432)] == []
    cluster.lab.await_streaming(60)
    cluster.ok("plan")


def test_restore_and_undo_keep_current_passwords_and_roles(lab):
    cluster, first, second = shared_cluster(lab), unique("role"), unique("role")
    table, target = cluster.create_table(1), cluster.now()
    cluster.insert(table, 2)
    manage_roles(cluster, first)
    revoked = rotate(cluster, "app")

    restore_and_check_logins(cluster, ("--to", target), revoked, [first])
    assert cluster.rows(table) == [1]

    manage_roles(cluster, first, second)
    revoked = rotate(cluster, "app", "superuser", "replication")
    restore_and_check_logins(cluster, ("--undo",), revoked, [first, second])
    assert cluster.rows(table) == [1, 2]
    drop_roles(cluster, first, second)


def test_restore_to_before_the_internal_passwords_were_rotated(lab):
    cluster = shared_cluster(lab)
    table, target = cluster.create_table(1), cluster.now()
    cluster.insert(table, 2)
    revoked = rotate(cluster, "superuser", "replication", "rewind", "pgbouncer")

    restore_and_check_logins(cluster, ("--to", target), revoked, [])

    cluster.insert(table, 3)
    assert cluster.rows(table) == [1, 3]
    assert cluster.restored_rows(table, target) == [1]


def test_disaster_recovery_to_a_target_keeps_current_passwords_and_roles(lab):
    cluster, role = shared_cluster(lab), unique("role")
    table, target = cluster.create_table(1), cluster.now()
    cluster.insert(table, 2)
    manage_roles(cluster, role)
    revoked = rotate(cluster, "app", "superuser", "replication")
    cluster.archive()
    with cluster.broken_on_failure():
        cluster.wipe(*DB)

        restore_and_check_logins(cluster, ("--from-nothing", "--to", target), revoked, [role])

        assert cluster.rows(table) == [1]
        drop_roles(cluster, role)
