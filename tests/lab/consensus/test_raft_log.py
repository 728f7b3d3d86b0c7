"""How a Raft follower in the Patroni image treats entries that it receives again (raft-resent-entries.patch)."""

import json
import shlex

import pytest
from tests.lab.harness import DB

pytestmark = pytest.mark.layout("raft")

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


def receive(cluster, message):
    """Return a new follower's log, the index that it asks for next, and whether it accepted the message."""
    command = ["docker", "exec", "patroni", "python3", "-c", FOLLOWER, json.dumps([FIRST, message])]
    return json.loads(cluster.sh(DB[0], shlex.join(command)))


def test_only_another_leader_removes_entries(cluster):
    unchanged = [[2, 1], [3, 1], [4, 1]]

    some_entries_again = (1, (1, 0), [1])
    assert receive(cluster, some_entries_again) == [unchanged, 5, True]

    late_heartbeat = (1, (2, 1), [])
    assert receive(cluster, late_heartbeat) == [unchanged, 5, True]

    old_and_new_entries = (1, (2, 1), [1, 1, 1])
    assert receive(cluster, old_and_new_entries) == [[*unchanged, [5, 1]], 6, True]

    # A leader sends this after a late reply has asked for an index beyond the end of its log.
    no_previous_entry = (1, (None, None), [])
    assert receive(cluster, no_previous_entry) == [unchanged, 5, False]

    from_a_new_leader = (2, (2, 1), [2])
    assert receive(cluster, from_a_new_leader) == [[[2, 1], [3, 2]], 4, True]
