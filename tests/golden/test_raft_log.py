"""How a Raft follower in the Patroni image treats entries that it receives again (raft-resent-entries.patch)."""

import json

import pytest
from tests.golden.containers import PATRONI_IMAGE, run

pytestmark = pytest.mark.docker

FOLLOWER = """
import json, sys
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import TCPNode
from pysyncobj.transport import Transport

class Replies(Transport):
    def send(self, node, message):
        replies.append(message)

replies, leader = [], TCPNode("127.0.0.1:1")
follower = SyncObj("127.0.0.1:2", [leader], SyncObjConf(autoTick=False), transportClass=Replies)
for term, (index, previous_term), terms in json.loads(sys.argv[1]):
    entries = [(b"\\x01", index + n, each) for n, each in enumerate(terms, 1)]
    message = {"type": "append_entries", "term": term, "commit_index": 1, "entries": entries}
    follower._SyncObj__onMessageReceived(leader, {**message, "prevLogIdx": index, "prevLogTerm": previous_term})
log = follower._SyncObj__raftLog
print(json.dumps([[log[n][1:] for n in range(1, len(log))], replies[-1]["next_node_idx"], replies[-1]["success"]]))
"""
FIRST = (1, (1, 0), [1, 1, 1])
"""A message: the leader's term, the index and term of the previous entry, and the terms of its entries."""


def receive(message):
    """Return the follower's log, the index that it asks for next, and whether it accepted the message."""
    code, output = run(PATRONI_IMAGE, ("python3", "-c", FOLLOWER, json.dumps([FIRST, message])), {})
    assert code == 0, output
    return json.loads(output)


@pytest.mark.parametrize(
    ("message", "terms"),
    [
        ((1, (1, 0), [1]), [1, 1, 1]),
        ((1, (2, 1), []), [1, 1, 1]),
        ((1, (2, 1), [1, 1, 1]), [1, 1, 1, 1]),
        ((2, (2, 1), [2]), [1, 2]),
    ],
    ids=["some entries again", "a late heartbeat", "old and new entries", "a new leader overwrites"],
)
def test_only_another_leader_removes_entries(message, terms):
    assert receive(message) == [[[n, term] for n, term in enumerate(terms, 2)], len(terms) + 2, True]


def test_a_heartbeat_without_a_previous_entry_is_rejected():
    """A leader sends one after a late reply has asked for an index beyond the end of its log."""
    assert receive((1, (None, None), [])) == [[[2, 1], [3, 1], [4, 1]], 5, False]
