"""Find out what happens to a connection by sending a real packet and reading the kernel's trace.

A probe is a TCP SYN or a UDP datagram that carries a random number, which survives NAT. A table
of our own turns on ``nftrace`` for probes and their replies, and the kernel then reports each rule
that they match, whichever program wrote it. No rule is interpreted or simulated here.

The probes form a *matrix* of clients and destinations, in which each cell passes, fails or is
unknown. The kubectl plugin and the node's commands share the planner and the judge, and differ only
in their input: the plugin's ``explain/matrix.py`` reads API objects, and ``node_matrix.py`` reads
one node's rules and interfaces.

Which probes are sent (``plan.py``)
-----------------------------------

**Rows are clients.** With ``--from``, there is only that one. Otherwise, each node sends as itself
to cluster IPs, and as a made-up outside address to external addresses. Up to five nodes also send
as a *sample pod*: a ready pod in the Service's namespace, preferably one that no egress policy
selects and that isn't an endpoint.

**Columns are destinations:** each address of the Service and, on those five nodes, up to ten
endpoints, taken from each port and node in turn. A named pod also gets its DNS address and three
DNS endpoints. A client only has cells for the endpoints that the rules may pick for it, and needs
none if there is only one. A sample pod has no cell for itself.

**An endpoint's probe is aimed, not direct.** It's sent to the client's first address of that port,
and a timed map in the trace table DNATs it, because firewalld only forwards DNATed traffic. The
table also sets the masquerade mark where the Service's rules would. A server outside the pod
network sees all of a node's clients at one IP, so only the first client aims at it. A kernel
without ``nft_nat`` loses only the aiming.

**Each cell gets one probe,** and each node sends at most 48. A cell is repeated once, after a pause
of 2 s and with the far end listening, if its probe failed or left the node without being seen at an
endpoint. The repeat stands. For UDP, the far end already listens in the first round, which usually
saves the second. In each round, one accepted probe per remote endpoint is sent again at the MTU.

**A pod gets one challenge per cluster IP in each round, if a UDP probe to it got through.** That is
a SYN-ACK and a ping from the cluster IP, to which either answer will do. They are sent and awaited
right at the pod's interface, so a policy that only allows UDP doesn't matter. The trace table then
drops the answers, before conntrack sees them.

**Up to 250 endpoints get a plain connection from their own node.** That tells a dead pod from a
dead network, and finds closed UDP ports. A node's own ``explain`` can't ask other nodes, so it
first connects to the endpoints beyond the ten itself, and probes those that fail. Other plain
connections only stand in for probes: on a node that can't trace, and to a server on the internet.

What the results mean (``fate.py`` and ``judge.py``)
----------------------------------------------------

**A cell passes** if a SYN-ACK comes from one of the Service's endpoints and leaves on the client's
interface, from the address that the client called. A UDP cell passes if the endpoint's node hands
the datagram to a pod or to itself, which is worded as "datagrams arrive". A pod that calls a
cluster IP must also show that its own routes lead to the node: with its RST to the SYN-ACK or, for
UDP, by answering the challenge.

**A cell fails** if, twice, its probe is stopped, lost, refused or unanswered, misses the
masquerading that it needs, or is DNATed to something that isn't an endpoint. If the far end wasn't
listening for the first UDP probe, the repeat decides alone.

**Anything else is unknown,** such as a probe that wasn't sent or traced, or a repeat that only
passed because it got another endpoint. So is a repeated failure that proves nothing:

- The sender stopped a made-up address, or routed the reply to an outside client through another
  interface.
- A policy or a server outside the cluster may have denied a client that the user didn't name, or a
  sample pod was calling itself.
- The endpoint is ejected, or it or the sample pod is being removed, and some other path to that
  port passes. New connections go elsewhere, so the first line doesn't count such a cell. A pod
  that ``publishNotReadyAddresses`` still lists five minutes after its grace period does count.
- Only the full-size probe was lost. A trace doesn't show whether a connection's MSS is clamped.
- An aimed probe wasn't masqueraded, but the Service's rules were seen to masquerade a pod.
- No rule stopped the probe, and it was for a health check port or a server on the internet, or
  Cilium or Open vSwitch may have hidden the cause.

A UDP cell can also be unknown by chance: if a busy far end starts listening too late, or if the
probe reuses the source port of a recent flow, and follows its conntrack entry to another endpoint.

What is reported
----------------

**The first line** is the first failure, with the rule or hop from the trace. Without one, it says
that connections "fail even from its own node", or that packets are lost between two nodes. It says
"connections pass" only if every cell passed. Otherwise, it says what happened to the most worrying
unknown cell (``summary.py``), and the doubt follows below. It also says if the endpoints were a
sample, or no pod was tested. Unknown cells alone exit with 0. The status is 2 if no path was tested
at all, or the cells are ``judge.suspected_outages``.

**Verify uses the same rows and the same judge** on one node (``firewalls.py``), starting with
``default/kubernetes`` from a local pod. It adds probes that arrive from another node, one of them
at the VXLAN port. It never prints "no problems found" if a probe failed, unless the Service itself
asks for the drop.

Constraints
-----------

- Probes have a TTL of 15, which failover doesn't retry.
- Deleting a base chain drops every packet that waits in any NFQUEUE. The trace table's chains
  therefore stay, and only its elements expire.
- Whatever stays must load after a reboot, since administrators save ``nft list ruleset``. An
  interface index in a set would make the whole file fail.
- Only a policy engine's workload and policy chains are "a NetworkPolicy". Calico's ``cali-INPUT``,
  for example, is a host firewall.
- A packet is only "lost between" two nodes if the far end was listening when it was sent, according
  to the two nodes' clocks.
"""
