"""The pass/fail limits of the benchmarks, and the reason for each.

The benchmarks must be able to pass on any machine, so only three kinds of result have a limit:
ratios between measurements from the same run, counts, and amounts of memory or data. Absolute CPU
times and elapsed times are reported without one.

Unless noted otherwise, a limit is a maximum and applies to 5,000 Services with ten endpoints each.
Each leaves headroom above the measured results, so that exceeding it indicates a regression.

A quick run (``--quick``) uses 1,000 Services. A name ending in ``_QUICK`` is the limit for such a
run. One ending in ``_FIXED`` is the part of a limit that doesn't grow with the number of Services
(see ``Scale.of``).

Terms used below:

- "On nft" and "on legacy" refer to the two backends of iptables mode.
- A *first sync* writes all rules to a node that has none.
- A *bare* restore or nft run invokes iptables-restore or nft directly, without the agent.
- The agent's *own* CPU time excludes iptables-restore.
- An *audit* is the agent's periodic check that the kernel still has the rules it wrote.
"""

# Startup

#: MB that the API server sends to one starting agent. All nodes may start at the same time.
START_TRAFFIC_MB = 3.5
#: The API server's CPU time for an agent's startup, relative to kube-proxy's startup. The agent
#: uses JSON, which costs more than kube-proxy's Protobuf.
START_SERVER_CPU = 2.4

# An idle agent's load on the API server

#: Requests per hour relative to kube-proxy, by number of Nodes. Only onenth lists all Nodes, and it
#: does so more often in a small cluster.
IDLE_REQUESTS = {100: 1.5, 1000: 1.0}
#: Node rows listed per hour with 1,000 Nodes, relative to 100. If one agent's share grew with the
#: cluster, the total would grow with its square.
NODE_ROWS_GROWTH = 1.2

# Memory

#: The RSS of the agent's own process in MiB, by proxy mode and number of Services.
AGENT_RSS = {
    "iptables": {100: 102.0, 1000: 118.0, 5000: 230.0},
    "nftables": {100: 102.0, 1000: 118.0, 5000: 180.0},
}

# A cluster of 100 Services, relative to kube-proxy in the same mode

#: The container's memory. Most clusters are this small, and every node pays it.
SMALL_MEMORY = 2.5
#: The CPU time and the elapsed time until the first sync. Loading Python's libraries is most of it.
SMALL_START_CPU = 2.4
SMALL_TIME_UNTIL_READY = 2.2

# Full syncs in iptables mode

#: A first sync on legacy, relative to a bare restore of the same input. Before writing, the agent
#: reads the existing tables. The limit is higher in a quick run, where that is a larger share.
FIRST_SYNC_OVER_BARE = 1.35
FIRST_SYNC_OVER_BARE_QUICK = 1.4
#: One first sync of 10,000 Services, relative to ten of 1,000. This catches quadratic costs.
FIRST_SYNC_GROWTH = 1.5
#: The sync after a restart on nft, relative to a first sync. It only has to read the rules, and an
#: upgrade restarts every node's agent. With few Services, writing is as cheap as reading.
RESTART_OVER_FIRST = 1.0
RESTART_OVER_FIRST_QUICK = 1.2
#: The container's peak memory after a restart on legacy, relative to its peak in the first sync. A
#: memory limit that lets the agent start must also let it restart.
LEGACY_RESTART_MEMORY = 1.0

# The mixed cluster of 3,000 Services

#: A start, a restart, each kind of change and a cleanup, relative to kube-proxy in the same mode.
#: Replacing kube-proxy must save CPU time on a realistic cluster, not just on a uniform one.
MIXED_OVER_KUBE_PROXY = 0.5
#: ``onenth verify`` and the agent's audit, relative to a dump by iptables-save or nft, which is the
#: minimum cost of reading the rules.
MIXED_VERIFY_OVER_DUMP = 3.0
#: ``top``, ``explain`` or ``inspect`` for one Service, relative to a cluster of 50 Services. The
#: kubectl plugin runs them on every node, so they must not read the other Services' endpoints.
MIXED_COMMAND_GROWTH = 3.0

# Single changes in iptables mode

#: Syncing one change, relative to a bare restore of one chain, which is the least that any proxy
#: must do. A restore takes much longer on legacy, so the agent adds proportionally less there.
CHANGE_MEDIAN_NFT = 1.5
CHANGE_P99_NFT = 3.0
CHANGE_MEDIAN_LEGACY = 1.1
#: Replaces ``CHANGE_MEDIAN_NFT`` in a quick run when the changed Service has 1,000 endpoints. In
#: the smaller cluster the restore is quicker, but the agent's own CPU time stays the same.
WIDE_CHANGE_MEDIAN_QUICK = 2.0
#: The agent's own CPU time for one change with 10,000 Services, relative to the same change with
#: 100 Services. The cost must depend on the size of the change, not of the cluster.
OWN_CHANGE_GROWTH = 1.5
#: The time to restore a flushed jump on nft, relative to an endpoint change, while another program
#: commits three times per second. Services are down until then, so a repair can't wait for a dump.
REPAIR_OVER_CHANGE = 5.0

# A burst ("storm") of endpoint changes within a few seconds

#: Endpoints that are missing or stale in the rules after the burst. No change may be lost.
STORM_WRONG_ENDPOINTS = 0
#: CPU time for the burst, relative to syncing each change separately. The agent must batch changes.
STORM_CPU_SHARE = 0.5

# 20 changes per second in nftables mode, relative to a bare nft run that replaces one endpoint

#: The p99 time until a change is in the kernel, during which connections still go to a removed
#: endpoint. The limit leaves room for a faster machine, which shortens the bare nft run, but not
#: the agent's fixed minimum interval between syncs.
CHURN_LATENCY = 35.0
#: CPU time of the agent and nft per change. This guards against lowering the latency by syncing
#: more often at the expense of CPU time.
CHURN_CPU = 2.2

# Audits

#: An average audit, relative to iptables-save. On nft, it lists only its sample of the chains.
AUDIT_OVER_SAVE_NFT = 0.5
#: The same on legacy, where an audit has to run iptables-save, and then compare its sample.
AUDIT_OVER_SAVE_LEGACY = 2.0

# nftables mode

#: A first sync or an endpoint change, relative to a bare nft run with the same commands.
NFTABLES_OVER_BARE = 2.0
#: An endpoint change in a large cluster, relative to a small cluster. Only the changed Service is
#: written, so the size should hardly matter.
NFTABLES_CHANGE_GROWTH = 1.5
#: Minimum speedups over iptables mode. The required speedup for one change grows with the number of
#: Services, because a larger cluster slows down a change in iptables mode but hardly affects
#: nftables mode.
NFTABLES_FIRST_SYNC_SPEEDUP = 3.0
NFTABLES_CHANGE_SPEEDUP = 10.0
NFTABLES_CHANGE_SPEEDUP_FIXED = 2.0

# CPU time of a new UDP flow on a node with 10,000 Services, relative to a node with ten

#: A flow that matches no Service, in iptables mode with Services looked up in a tree of chains.
#: Having many Services must not slow down unrelated traffic.
FLOW_IN_TREE = 1.2
#: A flow in nftables mode, which needs one map lookup.
FLOW_IN_MAP = 1.1
#: Like ``FLOW_IN_MAP``, but each flow goes to a different Service. That adds CPU cache misses.
COLD_FLOW_IN_MAP = 1.3

# Load-balancing algorithms, with 1,000 Services

#: A new TCP connection, relative to the ``random`` algorithm.
ALGORITHM_CONNECTION = 1.1
#: Syncing one endpoint change with ``round-robin``, relative to ``random``.
ROUND_ROBIN_CHANGE = 3

# One load-balancing algorithm for all Services in nftables mode, as after migrating from IPVS mode

#: A full sync, relative to the ``random`` algorithm. All other changes have to wait for it.
ALGORITHM_FULL_SYNC = 4
#: The agent's RSS after the first sync, in MiB.
ALGORITHM_MEMORY = 250
#: The ``verify``, ``explain`` and ``top`` commands, relative to the ``random`` algorithm.
ALGORITHM_COMMAND = 4

# Load-balancing algorithms, with the largest Services that docs/limits.md allows

#: Syncing maximum-size Services, relative to the ``random`` algorithm. Any tenant can select an
#: algorithm, so none may be far more expensive.
ALGORITHM_COSTLY = 6

# Failover overhead, relative to running with failover disabled

#: A new TCP connection with ``--failover retry``, which retries failed attempts on another
#: endpoint. Failures are rare, but every connection incurs this overhead.
RETRY_CONNECTION = 1.15
#: A new TCP connection with the default ``--failover eject``, which also stops using dead nodes.
EJECT_CONNECTION = 1.2
#: A one-byte round trip on an open connection with ``--failover eject``. Every packet of every
#: connection to a Service incurs this overhead.
EJECT_ROUND_TRIP = 1.1
#: A DNS query from a new socket and its answer, with ``--failover eject``. The rules track both, so
#: that a client can skip a silent DNS pod, and ``status`` can name it.
EJECT_DNS_QUERY = 1.3
#: A first sync or one change. After writing the Service rules, the agent also has to update the
#: lists of endpoints that retries can be sent to.
FAILOVER_SYNC = 1.5
#: Additional RSS in MiB. The agent keeps a copy of what it has written to failover's nftables sets.
FAILOVER_MEMORY = 25.0

# Counting failures, while every Service is failing

#: The series of ``onenth_service_failures_total``: 500, and one per reason for the rest.
FAILURE_SERIES = 505
#: The median time from an endpoint change to its rules, relative to when no Service is called.
FAILURE_LATENCY = 1.5

# ``--failover eject``, relative to ``--failover retry``, in nftables mode

#: The agent's CPU time during continuous rollouts. Only ``eject`` looks for connections to removed
#: endpoints, so that it can reset those to dead ones.
ROLLOUTS_CPU = 1.65
#: The overhead of monitoring 1,000 other nodes for failures. The limit applies to the agent's
#: memory, and to the data that the API server sends it at startup.
NODES_OVERHEAD = 1.1
#: The same for the API server's CPU time. A startup costs it so little that its background work
#: makes the results noisy.
NODES_SERVER_CPU = 1.3

# Failover while endpoints refuse connections, for a client on Linux 6.5 or newer

#: The percentage of connections that fail when a quarter of the endpoints refuse, and traffic is
#: too light for the node to learn which ones. For comparison, 25% would fail without retries, and
#: 1.6% (0.25 ** 3) if each connection tried up to three random endpoints.
QUIET_FAILURES_PERCENT = 2.5
