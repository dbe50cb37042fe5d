"""Test how the diagnostic commands read round-robin Services in real nftables rules.

Round robin cycles through numbered *slots*. It finds the endpoint by looking up the Service's IP,
port and current slot in an nftables map, the *endpoint map*. Each of these maps is shared by up to
``PORTS_PER_MAP`` Service ports.
"""

from agent.addresses import Family
from agent.diagnostics.readers.nftables import NftablesReader, Table
from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux.subprocess_runner import SubprocessRunner
from agent.nftables.rules.map_shards import PORTS_PER_MAP
from agent.proxy.state.model import Algorithm
from tests.support.nftables.nftables_cases import replace_ruleset
from tests.support.nftables.table_updates import TableUpdates
from tests.support.objects import Object, endpoint_slice, port, service


def web_objects(algorithm: Algorithm, pods: int = 3) -> tuple[Object, Object]:
    """Return the Service ``web``, annotated to use ``algorithm``, and its EndpointSlice."""
    web = service("web", "10.96.0.1")
    web["metadata"]["annotations"] = {"onenth.dev/algorithm": algorithm.value}
    return web, endpoint_slice("web", *(f"10.64.1.{n + 1}" for n in range(pods)))


def build_table(*items: Object) -> TableUpdates:
    """Compile API objects into the desired nftables table, without loading it into the kernel."""
    updates = TableUpdates()
    updates.put(*items)
    return updates


def listing(namespace: Namespace) -> Table:
    return Table(namespace.run(["nft", "list table ip onenth"]).stdout)


def table_using_second_map() -> TableUpdates:
    """Return a table in which ``web`` uses endpoint map 1, although a fresh table would use map 0.

    When ``web`` is added, map 0 is full of another Service's ports. That Service then stops using
    round robin, which frees map 0, but ``web`` stays in map 1.
    """
    ports = [port(number + 1, name=f"p{number}") for number in range(PORTS_PER_MAP)]
    other = service("other", "10.96.0.2", ports=ports)
    other["metadata"]["annotations"] = {"onenth.dev/algorithm": "round-robin"}
    updates = build_table(other)
    updates.put(*web_objects(Algorithm.ROUND_ROBIN))
    updates.put(service("other", "10.96.0.2"))
    return updates


def test_endpoints_are_read_from_the_map_that_the_agent_chose(namespace: Namespace) -> None:
    updates = table_using_second_map()
    replace_ruleset(namespace, updates.rules.full_sync_commands())

    found = namespace.call(
        NftablesReader(SubprocessRunner()).destinations,
        Family.V4,
        lambda each: each.address == "10.96.0.1",
    )

    assert "map-1-tcp-endpoints" in listing(namespace).elements
    assert [each.endpoints for each in found] == [{f"10.64.1.{n}:8080": "1/3" for n in (1, 2, 3)}]


def test_map_is_deleted_with_its_last_port(namespace: Namespace) -> None:
    updates = build_table(*web_objects(Algorithm.ROUND_ROBIN))
    replace_ruleset(namespace, updates.rules.full_sync_commands())

    namespace.run(["nft", "-f", "-"], stdin="\n".join(updates.put(*web_objects(Algorithm.RANDOM))))

    assert "round-robin" not in namespace.run(["nft", "list", "ruleset"]).stdout


def test_a_service_is_listed_without_running_nft(namespace: Namespace) -> None:
    """Whatever nft lists, it first loads every other Service's sets."""
    others = []
    for number in range(200):
        other = service(f"s{number}", f"10.96.1.{number + 1}")
        other["metadata"]["annotations"] = {"onenth.dev/algorithm": "source-hash"}
        others += [other, endpoint_slice(f"s{number}", "10.64.2.1", "10.64.2.2")]
    updates = build_table(*web_objects(Algorithm.SOURCE_HASH), *others)
    replace_ruleset(namespace, updates.rules.full_sync_commands())
    commands = []

    class Recording(SubprocessRunner):
        def run(self, argv, **options):
            commands.append(" ".join(argv))
            return super().run(argv, **options)

    lines = namespace.call(NftablesReader(Recording()).listing, Family.V4, "default/web")

    assert sum("dnat to 10.64.1." in line for line in lines) == 3
    assert commands == []
