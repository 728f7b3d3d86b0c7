"""Three voters, a read replica and a delayed replica. The read replica is also the only proxy."""

from contextlib import suppress

from tests.lab.harness import DB, HOSTS, PROXIES, Diagnosis
from tests.lab.snapshots import BACKUP

READER, DELAYED = PROXIES
PORT = 5434


def set_roles(lab, roles, hosts=HOSTS):
    lab.list_hosts(hosts, [READER])
    lab.edit(db=[each | roles.get(each["name"], {}) for each in lab.settings["db"]])


def install(lab, roles, **sections):
    lab.edit(backup=BACKUP, **sections)
    lab.set("ports", postgresql=PORT)
    set_roles(lab, roles)
    lab.apply()


def query(lab, host, text, database="postgres"):
    command = f"docker exec -i patroni psql -v ON_ERROR_STOP=1 -p {PORT} -U kb_admin -d {database} -Atq"
    return lab.sh(host, f"{command} <<'SQL'\n{text}\nSQL").strip()


def standbys(lab):
    """Return the synchronous standbys; none while a node is not responding."""
    with suppress(OSError, AssertionError):
        rows = lab.rest(lab.leader()).get("replication", ())
        return {each["application_name"] for each in rows if each["sync_state"] != "async"}
    return set()


def await_healthy(lab, voters=DB):
    def all_voters_confirm_commits():
        """A new primary may list a standby, drop it while it catches up, and list it again."""
        found = standbys(lab)
        assert found <= set(voters), found
        return len(found) == len(voters) - 1

    lab.until(all_voters_confirm_commits, 90, "synchronous standbys")
    assert lab.leader() in voters
    lab.until(lambda: lab.kbpg("status").code == 0, 60, Diagnosis(lab))
    store = lab.json("consensus", "status")
    assert store["healthy"]
    assert {each["host"] for each in store["members"]} == set(voters)


def create_and_drop_table(lab):
    """Return a time at which public.orders had 1000 rows."""
    with lab.connect(READER, 6432) as connection:
        connection.execute("create table public.orders as select generate_series(1, 1000) as n")
        time = connection.execute("select now()").fetchone()[0]
        connection.execute("drop table public.orders")
    return time.isoformat()


def restore_command(time):
    return "restore", "--to", time, "--table", "public.orders", "--from-replica", DELAYED


def assert_table_is_restored(lab, time):
    result = lab.json(*restore_command(time))
    assert result["recovered"]["backup"] is None
    assert lab.one(READER, 6432, f"select sum(n) from {result['schema']}.orders") == 500_500  # noqa: S608
    return result
