"""fsfreeze puts the primary's processes into uninterruptible sleep. They wake after a replica has been promoted."""

import time

import pytest
from tests.lab.every_node import writing_directly
from tests.lab.faults import await_promotion
from tests.lab.harness import DB
from tests.lab.load import writing
from tests.lab.stalls import DATA
from tests.vm.guest import BASE

pytestmark = [pytest.mark.lab, pytest.mark.vm, pytest.mark.timeout(3600)]


@pytest.mark.parametrize("volumes", [DATA, f"{DATA} {BASE}"], ids=["data", "everything"])
def test_a_frozen_primary_is_replaced_and_rejoins_after_the_thaw(mixed, volumes):
    """If Raft's log is frozen too, Patroni itself hangs, and the watchdog must act."""
    assert mixed.leader() == mixed.name
    with writing(mixed, clients=4) as load, writing_directly(mixed):
        mixed.guest.sh(f"for each in {volumes}; do fsfreeze -f $each; done")
        await_promotion(mixed, DB[1:])
        load.keep_writing_for(0)
        asleep = mixed.guest.sh("ps -eo stat=,comm= | grep ^D")
        print(asleep)
        assert "postgres" in asleep
        mixed.guest.sh(f"for each in {volumes}; do fsfreeze -u $each; done")
        load.keep_writing_for(10)

    def streams():
        """The emulated machine is too slow to be polled itself."""
        time.sleep(2)
        senders = (each for host in DB[1:] for each in mixed.rest(host).get("replication", ()))
        return any((each["application_name"], each["state"]) == (mixed.name, "streaming") for each in senders)

    mixed.until(streams, 400, "the former primary streams")
