"""One round of `kbpg drill soak`, with every event."""

import json

from kbpg.drills.soak.events import EVENTS


def soak_one_round(lab, seed, inventory):
    events = str(sum(event.count for event in EVENTS))
    words = ("drill", "soak", "--seed", str(seed), "--events", events, "--json")
    ran = lab.kbpg(*words, inventory=inventory, timeout=2200)
    print(ran.err)
    assert ran.code == 0, ran.output
    result = json.loads(ran.out)
    assert {each["name"] for each in result["events"]} == {event.name for event in EVENTS}
    assert [each["outcome"] for each in result["restores"]] == ["ok"] * 5
    assert result["acknowledged"] > 0
