"""Benchmarks of the agent (``make bench``).

Most results are ratios to a baseline, such as a bare restore: iptables-restore without the agent.
"""
