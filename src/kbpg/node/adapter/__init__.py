"""The only code that touches Patroni and its Raft library, pysyncobj.

    node, settings        what kbpg reads from Patroni, and asks it to do
    hooks, raft, leases   the methods that kbpg replaces, each declared with `patching.HookSet.replaces`
    launch                checks and installs the hooks, and starts Patroni

mypy checks it against the pinned Patroni release, and tests/patroni runs it on every supported one. pysyncobj has no
annotations, but every image has the same release of it.
"""
