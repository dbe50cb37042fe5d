"""Failover: retry failed connections, avoid dead nodes, and reset connections to dead endpoints.

docs/failover.md describes the behavior, and ``table.nft`` the rules. These edge cases are accepted:

- While dead endpoints remain listed, a connection fails all of its six attempts with probability
  (dead endpoints / all endpoints) ** 6.
- Retries that are steered to an alternate aren't counted by ``onenth top``, and don't update
  session affinity. While the agent is stopped, retries continue without steering.
- If a new pod reuses a dead pod's IP and replies to any client, nothing is reset. The old
  connections end when their clients next retransmit.
- If a Service exceeds the endpoint limit, a removed endpoint can't be told from one that was left
  out. Below ``full``, neither loses its connections.
- If a server stops reading and then dies, a Linux client has no data in flight. Like an idle
  client, it is only reset at ``full``.
- Several brief outages count as one if the endpoint sends nothing in between.
"""
