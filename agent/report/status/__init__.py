"""The status document, and how it reaches browsers and the commands on the node."""
