"""The pass/fail limits of the benchmarks, and the reason for each.

Unless noted otherwise, a limit is a maximum and applies to 5,000 Services with ten endpoints each.
Most limits are ratios of CPU times, which vary little between machines. Each leaves headroom above
the results from several machines, so that exceeding it indicates a regression.

A quick run (``--quick``) uses 1,000 Services, and reports absolute times without enforcing their
limits. A name ending in ``_QUICK`` is the limit for such a run. One ending in ``_FIXED`` is the
part of a limit that doesn't grow with the number of Services (see ``Scale.of``).

Terms used below:

- "On nft" and "on legacy" refer to the two backends of iptables mode.
- A *first sync* writes all rules to a node that has none.
- A *bare* restore or nft run invokes iptables-restore or nft directly, without the agent.
- A *single restore* loads all rules with one bare restore, as kube-proxy does.
- The agent's *own* CPU time excludes iptables-restore.
- An *audit* is the agent's periodic check that the kernel still has the rules it wrote.
"""

# Startup

#: CPU seconds for Python imports, which delay the first rules on every startup.
IMPORT_SECONDS = 2.0
#: CPU seconds to list, decode and compile all objects. A new node has no rules during this time.
START_SECONDS = 3.0
#: MB that the API server sends to one starting agent. All nodes may start at the same time.
START_TRAFFIC_MB = 3.5
#: The API server's CPU time for an agent's startup, relative to kube-proxy's startup. The agent
#: uses JSON, which costs more than kube-proxy's Protobuf. Results range from 1.3 to 1.8.
START_SERVER_CPU = 2.4

# Memory

#: The agent's RSS in MiB, which has to be reserved on every node. ``MEMORY_FIXED`` applies with up
#: to 20 Services, and the limit for each proxy mode applies with 5,000.
MEMORY_FIXED = 90.0
MEMORY_IPTABLES = 230.0
MEMORY_NFTABLES = 180.0

# Full syncs in iptables mode

#: A factor that relaxes the limits for nft, where a full sync also reads back and hashes every
#: chain for later audits. Allowing 1.5 s for hashing on top of a 2.75 s sync gives 4.25 / 2.75.
_HASHING_FACTOR = 1.55
#: Minimum speedup of a first sync over a single restore on nft, at 2,000 Services. The time for a
#: single restore grows more than quadratically, so the speedup is lower in a quick run.
FIRST_SYNC_SPEEDUP = 15 / _HASHING_FACTOR
FIRST_SYNC_SPEEDUP_QUICK = 5 / _HASHING_FACTOR
#: A first sync on nft, relative to a single restore on legacy. With five times as many Services,
#: the restore takes 8 to 12 times as long but the sync only 5 to 6 times. The ratio is therefore
#: higher in the smaller cluster of a quick run.
FIRST_SYNC_OVER_LEGACY = 3 * _HASHING_FACTOR
FIRST_SYNC_OVER_LEGACY_QUICK = 4.5 * _HASHING_FACTOR
#: A first sync on legacy, relative to a bare restore of the same input. Before writing, the agent
#: spends a fixed 5 to 10 ms reading the existing tables. The limit is higher in a quick run, where
#: that cost is a larger share of the 0.2 s sync.
FIRST_SYNC_OVER_BARE = 1.35
FIRST_SYNC_OVER_BARE_QUICK = 1.4
#: One first sync of 10,000 Services, relative to ten of 1,000. This catches quadratic costs.
FIRST_SYNC_GROWTH = 1.5
#: A later full sync, relative to the first sync. The later one also has to read the existing rules.
RESYNC_OVER_FIRST = 2.0

# Single changes in iptables mode

#: Syncing one change, relative to a bare restore of one chain, which is the least that any proxy
#: must do. A restore takes much longer on legacy, so the agent adds proportionally less there.
CHANGE_MEDIAN_NFT = 1.5
CHANGE_P99_NFT = 3.0
CHANGE_MEDIAN_LEGACY = 1.1
#: Replaces ``CHANGE_MEDIAN_NFT`` in a quick run when the changed Service has 1,000 endpoints. In
#: the smaller cluster the restore takes less than half as long, but the agent's own CPU time stays
#: the same.
WIDE_CHANGE_MEDIAN_QUICK = 2.0
#: The agent's own CPU time for one change with 10,000 Services. The first limit is in milliseconds.
#: The second is relative to the same change with 100 Services. The cost must depend on the size of
#: the change, not of the cluster.
OWN_CHANGE_MS = 2.0
OWN_CHANGE_GROWTH = 1.5
#: Replaces ``OWN_CHANGE_MS`` for a Service with 1,000 endpoints. Its whole chain is rewritten, and
#: every endpoint is recompiled.
OWN_WIDE_CHANGE_MS = 20.0

# A burst ("storm") of endpoint changes within a few seconds

#: Endpoints that are missing or stale in the rules after the burst. No change may be lost.
STORM_WRONG_ENDPOINTS = 0
#: CPU time for the burst, relative to syncing each change separately. The agent must batch changes.
STORM_CPU_SHARE = 0.5
#: The p99 time until a change is in the kernel: up to 1 s of batching delay, plus the sync itself.
STORM_LATENCY_SECONDS = 2.0

# 20 changes per second in nftables mode, relative to a bare nft run that replaces one endpoint

#: The p99 time until a change is in the kernel, during which connections still go to a removed
#: endpoint. The ratio ranges from 18 to 27 between machines: a faster machine shortens the bare nft
#: run, but not the agent's fixed minimum interval between syncs.
CHURN_LATENCY = 35.0
#: CPU time of the agent and nft per change. This guards against lowering the latency by syncing
#: more often at the expense of CPU time.
CHURN_CPU = 1.8

# Audits and verify

#: CPU milliseconds for an audit on nft. Audits keep running on every node, even if nothing changes.
AUDIT_MS = 150.0
#: An audit on legacy that reads the rules with python-iptables, relative to one that uses
#: iptables-save. The goal is at most 0.41 s per audit, roughly half of the 0.75 s measured with
#: iptables-save. A quick run skips this comparison, because loading the library would dominate.
AUDIT_LEGACY_SHARE = 1 / 2
#: ``onenth verify``, relative to iptables-save, which is the minimum cost of reading the rules.
#: Results range from 2.15 to 2.55, depending on the machine.
VERIFY_OVER_SAVE = 3.0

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
#: CPU milliseconds for an audit. Audits keep running on every node, even if nothing changes.
NFTABLES_AUDIT_MS = 50.0

# CPU time of a new UDP flow on a node with 10,000 Services, relative to a node with ten

#: A flow that matches no Service, in iptables mode with Services looked up in a tree of chains.
#: Having many Services must not slow down unrelated traffic.
FLOW_IN_TREE = 1.2
#: A flow in nftables mode, which needs one map lookup.
FLOW_IN_MAP = 1.1
#: Like ``FLOW_IN_MAP``, but each flow goes to a different Service. CPU cache misses add 8 to 20%.
COLD_FLOW_IN_MAP = 1.3

# Load-balancing algorithms, with 1,000 Services

#: A new TCP connection, relative to the ``random`` algorithm.
ALGORITHM_CONNECTION = 1.1
#: Syncing one endpoint change with ``round-robin``, relative to ``random``.
ROUND_ROBIN_CHANGE = 3
#: CPU milliseconds to sync one endpoint change with ``source-hash``.
SOURCE_HASH_CHANGE_MS = 50

# One load-balancing algorithm for all Services in nftables mode, as after migrating from IPVS mode

#: A full sync, relative to the ``random`` algorithm. All other changes have to wait for it.
ALGORITHM_FULL_SYNC = 4
#: CPU milliseconds to sync one endpoint change with ``source-hash``. Such a change makes the kernel
#: validate every rule in the table.
SOURCE_HASH_LARGE_CHANGE_MS = 150
#: The agent's RSS after the first sync, in MiB.
ALGORITHM_MEMORY = 250
#: The ``verify``, ``explain`` and ``top`` commands, relative to the ``random`` algorithm.
ALGORITHM_COMMAND = 4

# Load-balancing algorithms, with the largest Services that docs/concepts/security.md allows

#: Syncing maximum-size Services, relative to the ``random`` algorithm. Any tenant can select an
#: algorithm, so none may be far more expensive. The worst case varies from 3.3 to 4.8 between runs.
ALGORITHM_COSTLY = 6

# Failover overhead, relative to running with failover disabled

#: A new TCP connection with ``--failover retry``, which retries failed attempts on another
#: endpoint. Failures are rare, but every connection incurs this overhead. Results range from 1.07
#: to 1.13, depending on the machine.
RETRY_CONNECTION = 1.15
#: A new TCP connection with the default ``--failover eject``, which also stops using dead nodes.
EJECT_CONNECTION = 1.15
#: A first sync or one change. After writing the Service rules, the agent also has to update the
#: lists of endpoints that retries can be sent to.
FAILOVER_SYNC = 1.5
#: Additional RSS in MiB. The agent keeps a copy of what it has written to failover's nftables sets.
FAILOVER_MEMORY = 25.0
#: The agent's total CPU usage with ``--failover eject``, in percent of a core, with 3,000
#: connections per second and 200,000 conntrack entries. The agent's work must not grow with the
#: traffic.
EJECT_CPU_PERCENT = 1.0
#: Additional CPU usage during continuous rollouts, in percent of a core. The agent checks whether
#: draining pods are still alive, so that it can reset connections to dead ones. The baseline is the
#: last commit that didn't reset connections by default.
ROLLOUTS_CPU_PERCENT = 5.0
ROLLOUTS_BASELINE = "ec3dc2c8"

# Dead nodes, with 1,000 nodes and 5,000 Services in nftables mode

#: Seconds from a failure until the dead nodes' endpoints are out of the rules: when one node fails,
#: and when a third of all nodes fail.
DEAD_NODE_SECONDS = 2.0
DEAD_ZONE_SECONDS = 15.0
#: The overhead of monitoring other nodes for failures, relative to the last commit without that
#: feature. The limit applies to the idle agent's CPU time, its memory, and the load its startup
#: puts on the API server.
NODES_GROWTH = 1.1
NODES_BASELINE = "fbbe34dc"

# Failover while endpoints refuse connections, for a client on Linux 6.5 or newer

#: Time until "connection refused" from a Service address that has never accepted a connection. A
#: client that tries IPv6 first, for example, waits this long before it falls back to IPv4.
FIRST_REFUSAL_MS = 20.0
#: The p99 time until a connection succeeds or is refused. Client timeouts can be as low as 100 ms.
REFUSAL_P99_MS = 50.0
#: The worst-case time until "connection refused". To retry on another endpoint, failover may drop
#: an RST and wait a second for the client to retransmit its SYN. The limit allows for one such
#: wait.
SLOWEST_REFUSAL_MS = 1100.0
#: Time until a connection fails when a NetworkPolicy rejects it with ICMP. The error must reach the
#: client immediately, so the limit is less than a single retry would take.
REJECTION_MS = 4.0
#: The percentage of connections that fail when a quarter of the endpoints refuse, and traffic is
#: too light for the node to learn which ones. For comparison, 25% would fail without retries, and
#: 1.6% (0.25 ** 3) if each connection tried up to three random endpoints.
QUIET_FAILURES_PERCENT = 2.5

# The kubectl plugin

#: How long a user waits for ``kubectl onenth explain`` on 500 nodes that each respond after 1 s.
PLUGIN_SECONDS = 30.0
#: CPU seconds that 20,000 additional pods may add to ``kubectl onenth explain``.
PLUGIN_PODS_SECONDS = 1.0
