"""Set conntrack's sysctls, and delete the flows that disagree with the Services."""
