"""The code that runs in Patroni's container, and protects the cluster while kbpg is not running.

    decisions   whether to promote, yield, fence or serve reads, as pure functions
    extension   the order in which the parts take effect in Patroni's HA loop
    adapter     the only code that imports Patroni, calls it, or replaces its methods
    main        the container's command line

The other modules measure what the decisions need, and carry them out. The controller imports none of them: it ships
them as one zip file (services/node_package.py). docs/patroni.md lists every change to Patroni.
"""
