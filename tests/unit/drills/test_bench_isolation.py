"""The benchmark of `pgbouncer.isolation`: the configurations that it compares."""

import pytest

from isolation import beside, ways

OTHERS = "[databases]\nshop = port=5432\n\n[pgbouncer]\n"
IDLE = f"{OTHERS}server_check_query = RESET ALL\nserver_check_delay = 0.005\nserver_round_robin = 1\n"
STRICT = f"{OTHERS}server_reset_query = RESET ALL\nserver_reset_query_always = 1\nserver_check_delay = 10\n"


@pytest.mark.parametrize("own", [IDLE, STRICT], ids=["idle", "strict"])
def test_each_isolation_mode_is_derived_from_the_proxy_config(own: str) -> None:
    assert ways(own) == {"none": f"{OTHERS}server_check_delay = 10\n", "idle": IDLE, "strict": STRICT}


def test_second_pgbouncer_has_another_port_and_no_peers() -> None:
    own = "listen_port = 6432\npeer_id = 1\npool_mode = transaction\n\n[peers]\n1 = host=a port=6432\n"
    assert beside(own, 16432) == "listen_port = 16432\npool_mode = transaction\n\n"
