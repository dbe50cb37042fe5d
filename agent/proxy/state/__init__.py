"""The desired state: Service ports, their endpoints, and facts about the node. Does no I/O."""
