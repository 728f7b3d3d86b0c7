"""An application's database and role, from `kbpg app` until the inventory no longer lists them."""

import re

import psycopg
import pytest
from tests.lab.commands import ask, credentials_file, run

pytestmark = pytest.mark.layout("single")


def test_application_keeps_its_password_and_its_data(cluster):
    (host,) = cluster.proxies
    uri = cluster.json("app", "shop", "--format", "libpq")["uri"]
    with psycopg.connect(uri, autocommit=True) as owner:
        owner.execute("create table public.orders as select 7 as n")
    with psycopg.connect(uri, autocommit=True, dbname="shop_ro") as reader:
        assert ask(reader, "table public.orders") == 7
    with pytest.raises(psycopg.OperationalError, match="permission denied for database"):
        cluster.connect(host, 5432, dbname="shop")

    check_that_a_lost_password_is_not_regenerated(cluster)

    cluster.edit(databases=[], roles=[])
    run(cluster, "apply-all", "--yes")
    assert "unmanaged" in cluster.findings()
    with psycopg.connect(uri, port=5432) as owner:
        assert ask(owner, "table public.orders") == 7


def check_that_a_lost_password_is_not_regenerated(lab):
    path, variable = credentials_file(lab), "POSTGRES_ROLE_SHOP_PASS"
    text = path.read_text()
    path.write_text(re.sub(rf"(?m)^{variable}=.*\n", "", text))
    assert variable in run(lab, "apply-all", code=1).output
    assert variable not in path.read_text()
    path.write_text(text)
