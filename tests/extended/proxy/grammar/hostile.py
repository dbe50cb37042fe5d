"""Hypothesis strategies for invalid and malicious Services, EndpointSlices and Nodes.

Bad values are mixed with valid ones. Otherwise, nearly every object would fail the agent's first
validation check and never exercise the later ones.
"""

from typing import Any

from hypothesis import strategies as st

from tests.support.decoded import NODE

#: Hostile strings: iptables and shell injection attempts, unusual IPs, and values that are only
#: valid in some fields.
EVIL = st.one_of(
    st.sampled_from(
        [
            "",
            " ",
            "\n",
            "\x00",
            '"',
            "\\",
            "a\nCOMMIT\n*nat\n-F",
            'x" -j ACCEPT -m comment --comment "',
            "-j DROP",
            "$(reboot)",
            "../../etc",
            "10.0.0.1 -j ACCEPT",
            "10.96.0.1",
            "010.0.0.1",
            "0.0.0.0",
            "255.255.255.255",
            "127.0.0.1",
            "::",
            "::ffff:10.0.0.1",
            "fe80::1%eth0",
            "0.0.0.0/0",
            "10.0.0.0/33",
            "None",
            "Local",
            "TCP",
            "SCTP",
            "ClientIP",
            "LoadBalancer",
            "NodePort",
            "ExternalName",
            "IPv4",
            "IPv6",
            "FQDN",
            "VIP",
            "http",
            "web",
            "good",
            "\u202eevil",
            "é" * 300,
            "a" * 63,
        ]
    ),
    st.text(max_size=20),
)
NUMBERS = st.one_of(
    st.sampled_from([0, 1, 80, 30080, 65535, 65536, -1, 2**31, 2**63, 2**64, 10**30]),
    st.integers(),
)
#: Arbitrary JSON values of any type.
JUNK = st.recursive(
    st.one_of(st.none(), st.booleans(), NUMBERS, st.floats(allow_nan=False), EVIL),
    lambda inner: st.one_of(st.lists(inner, max_size=2), st.dictionaries(EVIL, inner, max_size=2)),
    max_leaves=4,
)


def mostly_valid(valid: Any, evil: st.SearchStrategy[Any] = EVIL) -> st.SearchStrategy[Any]:
    """Mix values from ``valid`` (a strategy or a list) with malicious ones from ``evil``."""
    good = valid if isinstance(valid, st.SearchStrategy) else st.sampled_from(valid)
    return st.one_of(good, good, good, evil)


def mostly(valid: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    """Usually draw from ``valid``, but sometimes produce None, and rarely any JSON value."""
    return st.integers(0, 99).flatmap(
        lambda number: JUNK if number == 0 else st.none() if number < 10 else valid
    )


def fields(**strategies: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    """Generate dictionaries in which each given field may be missing, None or of the wrong type."""
    return st.fixed_dictionaries(
        {}, optional={name: mostly(strategy) for name, strategy in strategies.items()}
    )


TEXTS = st.lists(EVIL, max_size=3)
META = st.fixed_dictionaries({"name": st.just("evil"), "namespace": st.just("shop")})
PORT_NUMBERS = mostly_valid([80, 443, 8080], NUMBERS)
PORT_NAMES = mostly_valid(["http", "alt", ""])
ADDRESSES = st.lists(mostly_valid(["198.51.100.7", "2001:db8::7", "203.0.113.9"]), max_size=3)
RANGES = st.lists(mostly_valid(["198.51.100.0/24", "2001:db8::/32", "192.0.2.0/25"]), max_size=3)
PROTOCOLS = mostly_valid(["TCP", "UDP", "SCTP"])
POLICIES = mostly_valid(["Local", "Cluster"])
PORTS = st.lists(
    st.fixed_dictionaries(
        {"port": PORT_NUMBERS},
        optional={
            "name": PORT_NAMES,
            "protocol": PROTOCOLS,
            "nodePort": mostly_valid([30080, 30443, 0], NUMBERS),
        },
    ),
    min_size=1,
    max_size=3,
)
SERVICES = st.fixed_dictionaries(
    {
        "metadata": META,
        "spec": st.builds(
            lambda ip, ports, rest: {"clusterIP": ip, "ports": ports, **rest},
            mostly_valid(["10.96.0.66", "fd00:10:96::66"]),
            mostly(PORTS),
            fields(
                type=mostly_valid(["ClusterIP", "NodePort", "LoadBalancer"]),
                clusterIPs=st.lists(mostly_valid(["10.96.0.66", "fd00:10:96::66"]), max_size=2),
                ipFamilies=st.lists(mostly_valid(["IPv4", "IPv6"]), max_size=2),
                externalIPs=ADDRESSES,
                loadBalancerSourceRanges=RANGES,
                externalTrafficPolicy=POLICIES,
                internalTrafficPolicy=POLICIES,
                healthCheckNodePort=mostly_valid([30999], NUMBERS),
                sessionAffinity=mostly_valid(["ClientIP", "None"]),
                sessionAffinityConfig=fields(
                    clientIP=fields(timeoutSeconds=mostly_valid([60, 10800], NUMBERS))
                ),
            ),
        ),
        "status": fields(
            loadBalancer=fields(
                ingress=st.lists(
                    fields(
                        ip=mostly_valid(["203.0.113.1", "2001:db8::1"]),
                        ipMode=mostly_valid(["VIP"]),
                    ),
                    max_size=3,
                )
            )
        ),
    }
)
SERVICE_NAME_LABEL = st.just({"kubernetes.io/service-name": "evil"})
SLICES = st.fixed_dictionaries(
    {
        "metadata": st.fixed_dictionaries(
            {
                "name": st.sampled_from(["evil-1", "evil-2"]),
                "namespace": st.just("shop"),
                "labels": mostly_valid(SERVICE_NAME_LABEL, st.dictionaries(EVIL, EVIL, max_size=2)),
            }
        ),
        "addressType": mostly_valid(["IPv4", "IPv6"]),
        "ports": mostly(
            st.lists(
                fields(name=PORT_NAMES, port=PORT_NUMBERS, protocol=PROTOCOLS),
                min_size=1,
                max_size=3,
            )
        ),
        "endpoints": mostly(
            st.lists(
                st.fixed_dictionaries(
                    {
                        "addresses": st.lists(
                            mostly_valid(["10.0.0.7", "10.0.0.8", "fd00::7"]),
                            min_size=1,
                            max_size=2,
                        )
                    },
                    optional={
                        "conditions": fields(
                            ready=st.booleans(), serving=st.booleans(), terminating=st.booleans()
                        ),
                        "nodeName": mostly_valid([NODE, "node-b"]),
                        "hints": fields(forZones=st.lists(fields(name=EVIL), max_size=2)),
                    },
                ),
                max_size=3,
            )
        ),
    }
)
NODES = st.fixed_dictionaries(
    {
        "metadata": st.fixed_dictionaries({"name": st.just(NODE)}),
        "spec": fields(podCIDR=EVIL, podCIDRs=TEXTS, taints=st.lists(fields(key=EVIL), max_size=2)),
        "status": fields(addresses=st.lists(fields(type=EVIL, address=EVIL), max_size=3)),
    }
)
