apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: onenth
  namespace: kube-system
  labels:
    app.kubernetes.io/name: onenth
spec:
  groups:
    - name: onenth
      # Keep each range well below its "for", or a single incident fires the alert once it is over.
      rules:
        - alert: OnenthDown
          expr: absent(up{job="onenth"} == 1)
          for: 15m
          labels: {severity: critical}
          annotations:
            summary: Prometheus cannot scrape any onenth agent.
            description: If the agents are down, existing rules stay in place, but no node is applying Service changes. Check the DaemonSet and the Prometheus targets.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthdown
        - alert: OnenthUnreachable
          expr: up{job="onenth"} == 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: Prometheus cannot scrape the onenth agent at {{ $labels.instance }}.
            description: If the agent is down, this node may be sending traffic to stale endpoints. Check the pod, the node, and access to the metrics port.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthunreachable
        - alert: OnenthRestarting
          expr: changes(process_start_time_seconds{job="onenth"}[30m]) > 3
          labels: {severity: warning}
          annotations:
            summary: The onenth agent at {{ $labels.instance }} keeps restarting.
            description: The agent restarted {{ $value }} times in the last 30 minutes. Existing rules keep working, but updates are delayed. Check the end of the previous container's log for the cause.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthrestarting
        - alert: OnenthSyncStale
          expr: >-
            kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds{job="onenth"}
            - kubeproxy_sync_proxy_rules_last_timestamp_seconds{job="onenth"} > 60
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: Service rules on {{ $labels.instance }} are out of date ({{ $labels.ip_family }}).
            description: A change has been pending for {{ $value | humanizeDuration }}. This node is not sending traffic to new endpoints, and is still sending it to removed ones. Run `onenth status` on the node.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthsyncstale
        - alert: OnenthProgrammingSlow
          # As in kube-proxy, relabeling a pod records a latency as long as the pod has been ready.
          # The latency alone therefore proves nothing, so the node's syncs must be slow too.
          expr: >-
            histogram_quantile(0.99, sum by (instance, ip_family, le)
            (rate(kubeproxy_network_programming_duration_seconds_bucket{job="onenth"}[5m]))) > 30
            and on (instance) histogram_quantile(0.99, sum by (instance, le)
            (rate(kubeproxy_sync_proxy_rules_duration_seconds_bucket{job="onenth"}[5m]))) > 5
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: Endpoint changes are slow to take effect on {{ $labels.instance }}.
            description: The 99th percentile of network programming latency is {{ $value | humanizeDuration }}. Traffic goes to the old endpoints until a change is applied. Check the agent's CPU limit.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthprogrammingslow
        - alert: OnenthRestoreFailing
          # increase() needs two samples. If scrapes are too far apart for that, idelta() compares
          # the last two instead, for as long as the series exists.
          expr: |-
            (
              increase(kubeproxy_sync_proxy_rules_iptables_restore_failures_total{job="onenth"}[2m])
              or idelta(kubeproxy_sync_proxy_rules_iptables_restore_failures_total{job="onenth"}[5m]) and kubeproxy_sync_proxy_rules_iptables_restore_failures_total
            ) > 0 or (
              increase(kubeproxy_sync_proxy_rules_nftables_sync_failures_total{job="onenth"}[2m])
              or idelta(kubeproxy_sync_proxy_rules_nftables_sync_failures_total{job="onenth"}[5m]) and kubeproxy_sync_proxy_rules_nftables_sync_failures_total
            ) > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: Rule updates are failing on {{ $labels.instance }} ({{ $labels.ip_family }}).
            description: iptables-restore or nft failed {{ $value | humanize }} times in the last two minutes. The agent retries, but Service changes are delayed. Check the agent's log for the errors.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthrestorefailing
        - alert: OnenthServiceQuarantined
          expr: onenth_quarantined_services{job="onenth"} > 0
          for: 5m
          labels: {severity: critical}
          annotations:
            summary: "{{ $value }} Services are not served on {{ $labels.instance }} ({{ $labels.ip_family }})."
            description: The kernel rejected the rules for these Services, so connections to them from this node fail. Run `onenth status` to see which Services are affected and why.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthservicequarantined
        - alert: OnenthServiceTooLarge
          expr: onenth_oversized_services{job="onenth"} > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "{{ $value }} Services are only partially served on {{ $labels.instance }} ({{ $labels.ip_family }})."
            description: These Services exceed a size limit, so some of their ports, IPs or endpoints get no traffic. Run `onenth status` to see the Services and the limits they exceed.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthservicetoolarge
        - alert: OnenthRulesTampered
          expr: increase(onenth_audit_differences_total{job="onenth"}[15m]) > 0
          labels: {severity: warning}
          annotations:
            summary: Another program is modifying onenth's rules on {{ $labels.instance }} ({{ $labels.ip_family }}).
            description: The agent found {{ $value | humanize }} unexpected changes in the last 15 minutes. It repairs the rules, but connections may fail until it does. Look for a second Service proxy or a firewall manager.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthrulestampered
        - alert: OnenthChecksFailing
          expr: increase(onenth_audit_rounds_total{job="onenth",result="failed"}[5m]) > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: The agent at {{ $labels.instance }} cannot check its rules ({{ $labels.ip_family }}).
            description: If another program changes the rules, the repair may be late. Run `onenth status` on the node to see why.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthchecksfailing
        - alert: OnenthServiceFailing
          # Connections failed in eight of the last twelve minutes, and still do. A client that
          # calls every 90 s gets there, but a few short outages or a check every two minutes don't.
          # Unlike rate(), comparing with a minute ago also sees a series' first value. Without a
          # Service's name, each node is judged alone, or stray failures would add up.
          # min_over_time keeps a stray failure from reviving the alert. `for` would too, but it
          # would also let the alert begin two minutes after the last failure. A minute without a
          # scrape counts if the last scrape found several new failures.
          expr: |-
            count by (service_namespace, service_name, service_port, reason) (count_over_time((
              count by (service_namespace, service_name, service_port, reason) (
                onenth_service_failures_total{job="onenth",service_name!=""} > 0
                unless onenth_service_failures_total == onenth_service_failures_total offset 1m
                or idelta(onenth_service_failures_total{job="onenth",service_name!=""}[5m]) > 1
                and onenth_service_failures_total unless count_over_time(onenth_service_failures_total[59s])
              ) or count by (service_namespace, reason, instance) (
                onenth_service_failures_total{job="onenth",service_name=""} > 0
                unless onenth_service_failures_total == onenth_service_failures_total offset 1m
                or idelta(onenth_service_failures_total{job="onenth",service_name=""}[5m]) > 1
                and onenth_service_failures_total unless count_over_time(onenth_service_failures_total[59s])
              )
            )[12m:1m]) >= 8)
            and min_over_time(sum by (service_namespace, service_name, service_port, reason) (
              increase(onenth_service_failures_total{job="onenth",reason=~"no_endpoints|no_local_endpoints|refused|unanswered"}[2m])
              or idelta(onenth_service_failures_total{job="onenth",reason=~"no_endpoints|no_local_endpoints|refused|unanswered"}[5m]) and onenth_service_failures_total
            )[150s:30s]) > 0
          labels: {severity: warning}
          annotations:
            summary: "Connections to {{ if $labels.service_name }}{{ $labels.service_namespace }}/{{ $labels.service_name }} {{ $labels.service_port }}{{ else }}a Service{{ end }} keep failing ({{ $labels.reason }})."
            description: Run `kubectl onenth status` to see which Service fails on which nodes and since when, and `kubectl onenth explain` to find the cause.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthservicefailing
        - alert: OnenthConnectionsRetried
          # The threshold is one connection per minute. Only connections that succeed on a retry are
          # counted, so clients that a NetworkPolicy denies can't trigger the alert. A skip causes a
          # retry too. Without a Service's name, the threshold applies to each node, or any large
          # cluster would reach it.
          expr: >-
            sum by (service_namespace, service_name, service_port, reason)
            (increase(onenth_service_failures_total{job="onenth",reason="recovered",service_name!=""}[5m])) >= 5
            or increase(onenth_service_failures_total{job="onenth",reason="recovered",service_name=""}[5m]) >= 5
          for: 30m
          labels: {severity: warning}
          annotations:
            summary: TCP connections {{ if $labels.service_name }}to {{ $labels.service_namespace }}/{{ $labels.service_name }} {{ $labels.service_port }}{{ else }}on {{ $labels.instance }}{{ end }} keep needing retries.
            description: The connections succeed, but only after a retry. Either packets are being lost, or a ready pod is refusing connections or not replying. Run `kubectl onenth top` to find the pod.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthconnectionsretried
        - alert: OnenthNodesEjected
          # Use max_over_time so that a flapping node's brief recoveries don't reset the alert.
          expr: max_over_time(onenth_failover_nodes{job="onenth",state="ejected"}[3m]) > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: "{{ $value }} nodes remain ejected by the agent at {{ $labels.instance }}."
            description: The agent cannot reach these nodes, so it sends traffic to other nodes even though Kubernetes still lists their endpoints. Run `onenth status` to see which nodes are ejected, and check connectivity to them.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthnodesejected
        - alert: OnenthFailoverUnavailable
          expr: onenth_failover_available{job="onenth"} == 0 or onenth_failover_full_sets{job="onenth"} > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: Failover is unavailable on {{ $labels.instance }} ({{ $labels.ip_family }}).
            description: Services still work, but connections to a dead endpoint can fail until Kubernetes removes it. Run `onenth status` to see why.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthfailoverunavailable
        - alert: OnenthAPIServerSilent
          expr: >-
            max_over_time(onenth_source_failure_seconds{job="onenth"}[2m]) > 120
            or onenth_source_failure_seconds{job="onenth"} > 120
            or onenth_source_last_contact_seconds{job="onenth"} > 600
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: The agent at {{ $labels.instance }} cannot watch {{ $labels.kind }}s.
            description: Updates from the API server have been delayed or missing for {{ $value | humanizeDuration }}. Traffic goes to the last known endpoints, and new pods receive none. Run `onenth status` to see why.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthapiserversilent
        - alert: OnenthInvalidObjects
          expr: onenth_invalid_objects{job="onenth"} > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: The agent at {{ $labels.instance }} found {{ $value }} invalid {{ $labels.kind }} objects.
            description: onenth ignores the invalid parts of these objects, so some IPs or endpoints get no traffic. Run `onenth status` to see which objects are invalid and why.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthinvalidobjects
        - alert: OnenthHealthCheckPortTaken
          expr: onenth_health_check_ports_failing{job="onenth"} > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: The agent at {{ $labels.instance }} cannot bind {{ $value }} health check node ports.
            description: Load balancers will not send this node any traffic for the affected Services. Find the ports in the agent's log, and stop the process that is using them.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthhealthcheckporttaken
        - alert: OnenthPortTaken
          expr: |-
            (
              increase(onenth_bind_failures_total{job="onenth"}[2m])
              or idelta(onenth_bind_failures_total{job="onenth"}[5m]) and onenth_bind_failures_total
            ) > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: The agent at {{ $labels.instance }} cannot bind its {{ $labels.server }} address.
            description: Another process is listening on that address. This is often kube-proxy, in which case both proxies are writing rules. Stop the other process.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthporttaken
        - alert: OnenthInvalidDrops
          expr: rate(kubeproxy_iptables_ct_state_invalid_dropped_packets_total{job="onenth"}[5m]) > 10
          for: 15m
          labels: {severity: info}
          annotations:
            summary: "{{ $labels.instance }} is dropping {{ $value | humanize }} invalid packets per second."
            description: Conntrack marks these packets as INVALID, and dropping them may stall connections. Check for asymmetric routing or a full conntrack table.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthinvaliddrops
        - alert: OnenthConntrackFull
          # These metrics come from node_exporter, because the conntrack table is node-wide.
          expr: node_nf_conntrack_entries / node_nf_conntrack_entries_limit > 0.75
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: The conntrack table on {{ $labels.instance }} is {{ $value | humanizePercentage }} full.
            description: Once the table is full, the node drops new connections. Raise the conntrack.min setting above the current limit, or find out what is opening the connections.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthconntrackfull
        - alert: OnenthVersionSkew
          expr: count(count by (version) (onenth_build_info{job="onenth"})) > 1
          for: 1h
          labels: {severity: info}
          annotations:
            summary: "{{ $value }} different versions of onenth are running in this cluster."
            description: Some nodes are missing the fixes in the newer version. Check whether a rolling update is stuck.
            runbook_url: https://github.com/example/onenth/blob/main/docs/operate/runbooks.md#onenthversionskew
