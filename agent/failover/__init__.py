"""Failover: retry failed connections, avoid dead nodes, and reset connections to dead endpoints.

docs/failover.md describes the behavior, and ``table/template/`` the rules. These edge cases are
accepted:

- While dead endpoints remain listed, a connection fails all of its six attempts with probability
  (dead endpoints / all endpoints) ** 6.
- Retries that are steered to an alternate don't update session affinity. While the agent is
  stopped, retries continue without steering, and nothing is skipped.
- If a new pod reuses a dead pod's IP and replies to any client, nothing is reset. The old
  connections end when their clients next retransmit.
- If a Service exceeds the endpoint limit, a removed endpoint can't be told from one that was left
  out. Below ``full``, neither loses its connections.
- If a server stops reading and then dies, a Linux client has no data in flight. Like an idle
  client, it is only reset at ``full``.
- A paused server's kernel can complete a handshake with a SYN cookie, and then ignore the client's
  data. Such a connection counts as stalled, so it can be reset although the server is alive.
- At ``full``, a client with session affinity can move twice during a rollout: when its pod refuses
  a connection, and again when Kubernetes removes that pod.
- Several brief outages count as one if the endpoint sends nothing in between.
- Apart from DNS, new UDP flows avoid a dead node, but not a stopped pod. Below ``full``, such a
  client that reuses its source port follows the old conntrack entry to the dead node until that
  entry expires, which by default takes two minutes without traffic.
- Clients that share a source IP skip together. While a client skips a DNS endpoint, all of its
  queries are spread over the alternates at random, whatever the Service's algorithm.
- The kernel answers probes, so a node whose processes are frozen isn't ejected.
- ``source-hash`` isn't session affinity: its clients are retried and avoid ejected nodes, and then
  return to their usual endpoint.

Test timing with a manual clock, and the rules with real packets. docs/failover.md, docs/limits.md
and docs/security.md quote many of this package's constants, so check them when you change one.

This package's own terms:

- *alternate*: One of up to five endpoints that the agent lists for retries to a Service address.
- *nudge*: An ACK with a wrong number, which makes a Linux client retransmit its SYN at once.
- *skip*: To send a new connection or DNS query past an endpoint that has ignored its client.
- *slot*: The position of an alternate. Each has a map, such as ``alternate-0``.
- *stalled*: Said of a connection with client data that the endpoint hasn't acknowledged.
- *steer*: To DNAT a retry directly to an alternate, ahead of the Service rules.
- *suspect*: A node that is probed because an endpoint on it doesn't reply to a client.
- *tally*: A set in which the rules count each Service address's failed connections.
- *witness*: A third node whose reply during a probe shows that this node's own link works.
"""
