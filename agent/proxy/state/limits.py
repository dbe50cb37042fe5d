"""Size limits that bound the memory that one Service needs, and how long it holds up the others.

The API doesn't limit the size of a Service, and the number of rules grows with ports * endpoints
and with ports * addresses. The limits therefore apply to these products, and are enforced before
any rules are built. For a dual-stack Service, each IP family gets half of the limit.

Keep the numbers in sync with docs/limits.md.
"""

#: Limit on a Service's ports. Each port of a dual-stack Service counts twice.
MAX_PORTS = 5000
#: Limit on external IPs * ports, and separately on load balancer IPs * ports. Only this many
#: entries of either list are parsed, counting invalid ones. If the Service has source ranges, as
#: many pairs of a load balancer IP and a port again are closed, out of those that aren't served.
MAX_ADDRESSES = 10_000
#: Limit on ``loadBalancerSourceRanges`` * ports, and on the entries that are parsed.
MAX_SOURCE_RANGES = 50_000
#: Limit on the source ranges of each IP family. They are all in one chain, and iptables-nft's time
#: to read a chain grows with the square of its length. Syncs wait while an audit does that.
MAX_FAMILY_SOURCE_RANGES = 20_000
#: Limit on endpoints * ports. Each pair needs a chain, and iptables-nft takes 2 s to load 10,000
#: chains but 30 s for 20,000. An iptables-restore timeout would affect all Services.
MAX_SERVICE_ENDPOINTS = 10_000
#: The same limit with session affinity, where the kernel's time grows with the square of the
#: endpoints in both modes: 10,000 hold up other Services for over 10 s. Every port keeps an
#: endpoint, so a limit below MAX_PORTS wouldn't make the worst case any cheaper.
MAX_STICKY_ENDPOINTS = 5000
#: When a Service's EndpointSlices of one IP family are merged, the remaining slices are only used
#: for ports without endpoints once this many entries (endpoints + ports) have been collected.
MAX_CANDIDATES = 50_000
