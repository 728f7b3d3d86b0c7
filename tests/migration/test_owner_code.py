"""An application's code never runs with the superuser's privileges."""

import pytest
from tests.fakes import owner_code


def log_of(node):
    return (node.directory / "log").read_text()


@pytest.mark.parametrize("become", ["set role owner", "set session authorization owner"])
def test_the_fixture_reports_every_place_that_can_return_to_the_superuser(node, become):
    server = node(16)
    server.sql(owner_code.SCHEMA + owner_code.FORCE_POLICY)
    use = "insert into owner_code.items values ({}); select mood::text from owner_code.listed"
    server.sql(use.format(4))
    assert owner_code.superuser_calls(log_of(server)) == set()
    server.admin(f"{become}; {use.format(5)}")
    assert owner_code.superuser_calls(log_of(server)) == owner_code.PLACES
