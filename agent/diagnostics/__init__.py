"""The logic of ``verify``, ``explain``, ``top`` and ``render``, and ``demo``'s test bed.

The packages that program Services never import this one.

This package's own terms:

- *aim*: To DNAT a probe to one chosen endpoint, in place of the Service rules.
- *challenge*: A packet that a pod must answer, which shows that replies to its UDP can reach it.
- *checkpoint*: A chain at the end of a hook, which a traced packet reaches if no rule stopped it.
- *matrix*: The clients and destinations that ``--connect`` tries, with one probe for each cell.
- *round*: One pass over the matrix. A second repeats what failed.
- *run*: The probes that share a random number, so that other nodes can listen for them.
- *sample pod*: A ready pod whose IP stands in for the clients on its node.
- *target*: The Service, IP or node port that the user asked about.
"""
