"""Test which clients and destinations the matrix has, and how its probes are aimed and limited."""

import pytest

from agent.addresses import Family
from agent.diagnostics.probe import plan
from agent.diagnostics.probe.model import Origin, Path, Source
from agent.diagnostics.target import ConnectTarget, Destination, DestinationKind

POD = Source(Origin.POD, "10.64.0.77")
NODE, OUTSIDE = Source(Origin.NODE), Source(Origin.OUTSIDE)
CLUSTER_IP = Destination(DestinationKind.CLUSTER_IP, Family.V4, "10.96.0.1", 80, "tcp")
NODE_PORT = Destination(DestinationKind.NODE_PORT, Family.V4, "", 30080, "tcp")
BALANCER = Destination(DestinationKind.EXTERNAL_IP, Family.V4, "192.0.2.80", 80, "tcp")
A, B = "10.64.0.1:8080", "10.64.1.2:8080"


def aimed(
    addresses: list[Path],
    endpoints: tuple[str, ...] = (A, B),
    local: tuple[str, ...] = (),
    *,
    are_pods: bool = True,
    named: tuple[Source, ...] = (),
) -> list[Path]:
    sample = {ConnectTarget(endpoint): are_pods for endpoint in (*endpoints, *local)}
    return plan.aimed_paths(addresses, lambda _: (endpoints, local), sample, named)


def test_without_a_named_client_the_rows_are_a_pod_the_node_and_outside() -> None:
    paths = plan.address_paths([CLUSTER_IP, NODE_PORT], (), [POD.ip, "fd00:64::77"])

    assert paths == [Path(POD, CLUSTER_IP), Path(NODE, CLUSTER_IP), Path(OUTSIDE, NODE_PORT)]


def test_a_named_client_is_the_only_row() -> None:
    paths = plan.address_paths([CLUSTER_IP, NODE_PORT], [POD], ["10.64.0.5"])

    assert paths == [Path(POD, CLUSTER_IP), Path(POD, NODE_PORT)]


def test_each_client_aims_at_each_endpoint_once_through_its_first_address() -> None:
    paths = aimed([Path(POD, CLUSTER_IP), Path(OUTSIDE, NODE_PORT), Path(OUTSIDE, BALANCER)])

    assert paths == [
        *(Path(POD, CLUSTER_IP, endpoint) for endpoint in (A, B)),
        *(Path(OUTSIDE, NODE_PORT, endpoint, is_masqueraded=True) for endpoint in (A, B)),
    ]


def test_a_single_endpoint_needs_no_aiming() -> None:
    assert aimed([Path(POD, CLUSTER_IP)], (A,)) == []


def test_a_local_policy_keeps_outside_probes_local_and_unmasqueraded() -> None:
    local = A, "10.64.0.3:8080"

    paths = aimed([Path(OUTSIDE, NODE_PORT)], (*local, B), local)

    assert paths == [Path(OUTSIDE, NODE_PORT, endpoint) for endpoint in local]


def test_only_one_client_aims_at_a_server_that_sees_them_all_as_the_node() -> None:
    rows = plan.address_paths([CLUSTER_IP, NODE_PORT], (), [POD.ip])

    assert [path.source for path in aimed(rows, are_pods=False)] == [POD, POD]


@pytest.mark.parametrize(
    ("named", "expected"), [((), []), ((POD,), [True])], ids=["sample", "named"]
)
def test_only_a_named_pod_is_aimed_at_itself_and_then_masqueraded(
    named: tuple[Source, ...], expected: list[bool]
) -> None:
    itself = f"{POD.ip}:8080"

    paths = aimed([Path(POD, CLUSTER_IP)], (itself, B), named=named)

    assert [path.is_masqueraded for path in paths if path.aim == itself] == expected


def test_many_ports_do_not_crowd_out_the_endpoints() -> None:
    address = DestinationKind.CLUSTER_IP, Family.V4, "10.96.0.1"
    ports = [Path(NODE, Destination(*address, port, "tcp")) for port in range(1, 100)]

    probes = plan.Run().probes([*ports, *aimed(ports)])

    assert (len(probes), [probe.path.aim for probe in probes[-3:]]) == (48, ["", A, B])


def test_sequence_numbers_are_distinct_and_even_and_name_their_run() -> None:
    run = plan.Run()

    probes = run.probes([Path(NODE, CLUSTER_IP), Path(POD, CLUSTER_IP)])

    assert (run.number % 65536, [probe.sequence - run.number for probe in probes]) == (0, [0, 2])
