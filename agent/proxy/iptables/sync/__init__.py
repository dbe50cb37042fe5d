"""Writes the desired iptables rules to the kernel, and checks that they stay intact.

All kernel access goes through ``Kernel``, a ``typing.Protocol`` defined in ``kernel_interface``.
"""
