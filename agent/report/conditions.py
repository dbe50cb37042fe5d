"""Everything that can be wrong with a node. ``agent.conditions`` explains the declarations."""

from agent.conditions import Condition, Declaration, Impact


class ProxyCondition(Condition):
    """What can be wrong with a node's Service rules, most urgent first."""

    FAMILY_UNSUPPORTED = Declaration(
        reason="FamilyUnsupported",
        summary="{family} Services do not work: iptables or the kernel has no {family} support",
        label="unsupported",
        detail="{reason}",
        message="Node's primary IP family is unavailable",
        level="error",
    )
    WATCH_FAILING = Declaration(
        reason="WatchFailing",
        summary="No updates from the API server for {seconds} s: {error}",
        label="API server",
        message="no updates from the API server",
        level="info",  # each failed request has had its own warning
    )
    SYNC_FAILING = Declaration(
        reason="SyncFailing",
        summary="Syncs are failing: rules are out of date",
        label="error",
        message="sync failed",
        level="error",
    )
    NODE_NOT_FOUND = Declaration(
        reason="NodeNotFound",
        summary="Node {node} not found: local endpoints may be missed; check --node-name",
        label="no Node",
        detail="{remedy}",
        message="Node not found",
        level="error",
    )
    RULES_CONTESTED = Declaration(
        reason="RulesContested",
        summary="Another program keeps changing onenth's rules",
        label="conflict",
        detail="another program keeps changing these rules",
        message="another program keeps changing the rules, restoring them each time",
        level="error",
        resolved="conflict with another program resolved",
        event=("ProxyConflict", "{message} (family: {family}, remedy: {remedy})"),
    )
    KUBE_PROXY_RUNNING = Declaration(
        reason="KubeProxyRunning",
        summary=RULES_CONTESTED.summary,
        label="conflict",
        detail="another program keeps changing these rules, and has created {found}",
        message="another kube-proxy is running",
        level="error",
        resolved=RULES_CONTESTED.resolved,
        event=("ProxyConflict", "{message} (family: {family}, found: {found}, remedy: {remedy})"),
    )
    TAKEOVER_FAILING = Declaration(
        reason="TakeoverFailing",
        summary="A previous proxy's rules cannot be removed",
        label="leftovers",
        message="cannot remove kube-proxy leftovers, retrying",
        level="error",
    )
    CHANGES_OVERDUE = Declaration(
        reason="ChangesOverdue",
        summary="Changes have been pending for too long: rules are out of date",
        label="overdue",
        detail="{effect}",
        message="changes are overdue",
        level="info",  # a failed sync has had its own error, and a slow one logs its duration
    )
    KERNEL_PROBLEM = Declaration(
        reason="KernelProblem",
        summary="Kernel settings or missing routes affect connections",
        label="kernel",
        detail="{problem}",
        message="kernel setting or missing route affects connections",
    )
    SERVICES_QUARANTINED = Declaration(
        reason="ServicesQuarantined",
        summary="The kernel rejected the rules of some Services",
        label="quarantined",
        detail="{service} until {retry_at}: {reason}",
        digest="quarantined: {names}",
        message="Service quarantined, the kernel rejected its rules",
        level="error",
    )
    CHECK_FAILING = Declaration(
        reason="CheckFailing",
        summary="Some rules cannot be checked: changes by other programs may go unnoticed",
        label="cannot check",
        message="cannot read rules",
    )
    SERVICES_OVERSIZED = Declaration(
        reason="ServicesOversized",
        summary="Some Services are too large and only partially served",
        label="oversized",
        detail="{service} is partially served: {reason}",
        digest="oversized: {names}",
        message="Service too large, only partially served",
        level="error",
        is_shared=True,
    )
    CONNTRACK_CLEANUP_FAILING = Declaration(
        reason="ConntrackCleanupFailing",
        summary="Stale conntrack entries cannot be deleted: some flows may reach old endpoints",
        label="conntrack",
        message="conntrack cleanup keeps failing",
        level="info",  # each attempt has had its own warning
    )
    FAILOVER_TABLE_LEFT = Declaration(
        reason="FailoverTableLeft",
        summary="Services work, but an earlier agent's failover table cannot be removed",
        impact=Impact.PROTECTION,
        label="leftovers",
        message="cannot remove the failover table, retrying",
        is_shared=True,
    )
    PODS_UNRECOGNIZED = Declaration(
        reason="PodsUnrecognized",
        summary="Healthy, but pods are not recognized, which affects Local Services",
        impact=Impact.CAVEAT,
        label="affected",
        detail="{services}: {effect}",
        message="pods are not recognized, which affects Local Services",
    )
    HEALTH_CHECK_PORT_UNBOUND = Declaration(
        reason="HealthCheckPortUnbound",
        summary="Some health check node ports cannot be bound: load balancers may skip this node",
        impact=Impact.NOTE,
        label="health port",
        detail="{service} cannot use port {port}: {error}",
        message="cannot bind health check node port, retrying",
        level="error",
    )
    WATCHES_SHORTENED = Declaration(
        reason="WatchesShortened",
        summary="A load balancer closes idle connections to the API server",
        impact=Impact.NOTE,
        label="API server",
        detail="a load balancer closes idle watches after {seconds} s, so they are renewed sooner;"
        " an idle timeout of two minutes saves those requests",
        message="a load balancer closes idle watches, renewing them sooner",
        level="info",
        resolved="idle watches stay open again",
    )
    UNUSED_FAMILY_FAILING = Declaration(
        reason="UnusedFamilyFailing",
        summary="Healthy: {family} syncs are failing, but no Service has an {family} address",
        impact=Impact.CAVEAT,
        label="error",
        digest="{family} syncs fail, but no Service has such an address",
        message="sync failed",
    )


class FailoverCondition(Condition):
    """What can be wrong with failover, most urgent first."""

    UNAVAILABLE = Declaration(
        reason="FailoverUnavailable",
        summary="Services work, but failover is unavailable",
        impact=Impact.PROTECTION,
        label="unavailable",
        message="failover unavailable",
        resolved="failover available again",
        event=("FailoverUnavailable", "Failover is unavailable: {error}"),
        is_shared=True,
    )
    SETS_FULL = Declaration(
        reason="FailoverSetsFull",
        summary="Services work, but some connections get no failover because its sets are full",
        impact=Impact.PROTECTION,
        label="full sets",
        detail="{sets}: use 'onenth top' to check whether a client is flooding a Service",
        message="failover sets full",
        resolved="failover sets no longer full",
    )
    NODES_EJECTED = Declaration(
        reason="NodesEjected",
        summary="{count} unreachable and ejected",
        impact=Impact.PROTECTION,
        label="ejected",
        detail="{nodes}",
        digest="ejected unreachable nodes: {nodes}",
        message="avoiding the endpoints of unreachable nodes",
        level="info",  # each node has had its own warning
    )
    WORKER_FAILING = Declaration(
        reason="FailoverWorkerFailing",
        summary="Services work, but failover cannot detect dead endpoints or reset connections",
        impact=Impact.PROTECTION,
        label="failover",
        message="failover task keeps failing",
        level="info",  # the attempts have had their own warnings
    )
    FAILURES_UNCOUNTED = Declaration(
        reason="FailuresUncounted",
        summary="Some failed connections are not counted",
        impact=Impact.NOTE,
        label="not counted",
        detail="some failed connections: {error}",
        message="some failed connections are not counted",
    )
    LIMITED = Declaration(
        reason="FailoverLimited",
        summary="Failover is limited",
        impact=Impact.NOTE,
        label="limited",
        detail="{reason}",
        digest="failover is limited: {reason}",
        message="failover limited",
        is_shared=True,
    )


#: All conditions, most urgent first.
CONDITIONS = sorted([*ProxyCondition, *FailoverCondition], key=lambda each: each.value.impact)
