"""`kbpg destroy` removes data only on an explicit request."""

import pytest
from tests.lab.commands import passwords, run, run_with_input, write_row
from tests.lab.harness import DB, PROXIES

BASE = "/opt/keybuzz"
DESTROY = ("destroy", "--keep-images")
WITH_DATA = (*DESTROY, "--with-data", "--confirm", "keybuzz")


@pytest.mark.keeps_cluster
def test_destroy_is_refused_without_confirmation_with_clients_and_on_another_clusters_host(cluster):
    started = cluster.started()
    for options in ((), ("--with-data", "--yes")):
        done = run_with_input(cluster, "", *DESTROY, *options)
        assert (done.returncode, "nothing was removed" in done.stderr) == (1, True), done.stderr
    run(cluster, *DESTROY, "--with-data", "--confirm", "other", code=2)

    with cluster.connect(PROXIES[0], 6432), cluster.connect(PROXIES[1], 5432):
        refusal = run(cluster, *DESTROY, "--yes", code=1).err
    assert "1 through PgBouncer" in refusal
    assert "1 through HAProxy" in refusal

    record = f"{BASE}/kbpg/cluster.json"
    cluster.sh(DB[2], f"""sed -i.kept 's/"cluster": "[^"]*"/"cluster": "other"/' {record}""")
    assert "belongs to cluster other" in run(cluster, *WITH_DATA, "--force", code=1).err
    cluster.sh(DB[2], f"mv {record}.kept {record}")
    assert cluster.started() == started


@pytest.mark.layout("combined")
def test_destroy_keeps_the_data_unless_it_is_told_otherwise(cluster):
    write_row(cluster)
    before = passwords(cluster)
    run(cluster, *DESTROY, "--yes")
    cluster.everywhere(f"find {BASE}/postgres/etcd -name '*.wal' | grep .", DB)
    assert remains(cluster) == {host: ["kbpg", "postgres"] for host in DB}

    run(cluster, "apply-all", "--yes")
    assert cluster.one(DB[0], 6432, "table kept") == 42
    assert passwords(cluster) == before

    unused_receiver = {"receiver": cluster.addresses[DB[0]], "ca": "credentials/pki/ca.crt"}
    cluster.edit(query_history={}, log_shipping=unused_receiver)
    cluster.set("maintenance", days=["sun"], start="04:00")
    run(cluster, "apply-all", "--yes")
    run(cluster, *WITH_DATA)
    assert remains(cluster) == {}


def remains(lab):
    found = lab.everywhere(f"docker ps -aq; ls -A {BASE} 2>/dev/null || true")
    return {host: text.split() for host, text in found.items() if text}
