"""Fuzz the path from raw API bytes to iptables rules with atheris (``make fuzz TIME=60``).

Each input is fed to an in-process agent as a list response, a watch event, a manifest file, or
field values for an otherwise valid object.

Fuzzing stops on any exception other than the parsers' documented errors, or if the agent writes a
line that ``tests.extended.proxy.grammar.grammar`` doesn't allow. The input is then saved as
``crash-...``, and ``python -m tests.extended.proxy.grammar.fuzz FILE`` replays it.
"""

import contextlib
import functools
import sys
import tempfile
from pathlib import Path

import atheris
import msgspec

with atheris.instrument_imports(
    include=["agent.proxy.cluster", "agent.proxy.state", "agent.modes"]
):
    from agent.proxy.cluster.objects import REQUIRED_KINDS, Kind
    from tests.extended.proxy.grammar.pipeline import (
        API_VERSIONS,
        SETTINGS,
        Pipeline,
        encode,
        event,
        page,
    )
    from tests.support import objects

from agent.proxy.iptables.rules.ruleset import Layout

KINDS = list(REQUIRED_KINDS)
SEEDS = {
    Kind.SERVICE: objects.service("evil", "10.96.0.66"),
    Kind.SLICE: objects.endpoint_slice("evil", "10.0.0.66", name="evil"),
    Kind.NODE: objects.named_node("node-a"),
}
#: For each kind, the paths of the fields that can be overwritten with fuzzed values.
FIELD_PATHS = {
    Kind.SERVICE: (
        ("spec", "type"), ("spec", "clusterIP"), ("spec", "clusterIPs"), ("spec", "ipFamilies"),
        ("spec", "ports"), ("spec", "externalIPs"), ("spec", "loadBalancerSourceRanges"),
        ("spec", "sessionAffinity"), ("spec", "sessionAffinityConfig"), ("metadata", "name"),
        ("metadata", "namespace"), ("metadata", "labels"), ("status", "loadBalancer"),
        ("spec", "externalTrafficPolicy"), ("spec", "internalTrafficPolicy"),
        ("spec", "healthCheckNodePort"),
    ),
    Kind.SLICE: (
        ("addressType",), ("ports",), ("endpoints",), ("metadata", "labels"), ("metadata", "name"),
        ("metadata", "annotations"),
    ),
    Kind.NODE: (
        ("spec", "podCIDR"), ("spec", "podCIDRs"), ("spec", "taints"), ("status", "addresses"),
        ("metadata", "labels"), ("metadata", "deletionTimestamp"),
    ),
}  # fmt: skip


def one_input(data: bytes) -> None:
    """Feed one fuzzer input to the agent.

    The first byte selects the input format, and whether the agent arranges its per-Service rules as
    a flat list or a tree of chains. The second selects the object kind and the agent's other
    settings. The rest is the payload.
    """
    if len(data) < 3:
        return
    format_byte, kind_byte, payload = data[0], data[1], data[2:]
    kind = KINDS[kind_byte % len(KINDS)]
    pipeline = _pipeline(
        kind_byte // len(KINDS) % len(SETTINGS), "tree" if format_byte & 4 else "flat"
    )
    match format_byte % 4:
        case 0:
            pipeline.objects(kind, payload)
        case 1:
            pipeline.line(kind, payload)
        case 2:
            pipeline.file(payload)
        case _:
            _fuzz_fields(pipeline, kind, payload)
    pipeline.reset()


@functools.cache
def _pipeline(number: int, layout: Layout) -> Pipeline:
    """Return a cached in-process agent, configured with ``SETTINGS[number]``.

    Reusing an agent is about 20 times faster than creating one per input. To keep the inputs
    independent, ``one_input`` resets the agent to its initial objects and rules after each one.
    """
    return Pipeline(number, layout)


def _fuzz_fields(pipeline: Pipeline, kind: Kind, data: bytes) -> None:
    """Overwrite fields of a valid object with fuzzed values, and send it as a watch event.

    In each line of ``data``, the first byte selects a field and the rest is its value. The value is
    decoded as JSON if possible, and used as a string otherwise.
    """
    obj = msgspec.json.decode(encode(SEEDS[kind]))
    for part in data.split(b"\n"):
        path = FIELD_PATHS[kind][part[0] % len(FIELD_PATHS[kind])] if part else ()
        inner = obj
        for name in path[:-1]:
            inner = inner.setdefault(name, {})
        for name in path[-1:]:
            inner[name] = part[1:].decode("utf-8", "replace")
            with contextlib.suppress(msgspec.DecodeError, ValueError, RecursionError):
                inner[name] = msgspec.json.decode(part[1:])
    with contextlib.suppress(msgspec.EncodeError, OverflowError):
        pipeline.line(kind, event("ADDED", obj))


def write_corpus(directory: Path) -> None:
    """Write the initial corpus, derived from valid objects, to ``directory``."""
    for number, (kind, obj) in enumerate(SEEDS.items()):
        head = {"kind": kind.value, "apiVersion": API_VERSIONS[kind]}
        inputs = [page(kind, [obj]), event("ADDED", obj), encode({**obj, **head})]
        for format_byte, body in enumerate(inputs):
            (directory / f"{kind.value}-{format_byte}").write_bytes(
                bytes([format_byte, number]) + body
            )
        for index, path in enumerate(FIELD_PATHS[kind]):
            inner = obj
            for name in path:
                inner = inner.get(name, {})
            body = bytes([3, number, index]) + encode(inner)
            (directory / f"{kind.value}-field-{index}").write_bytes(body)


def main() -> None:
    """Run libFuzzer, passing the command-line arguments through to it."""
    with tempfile.TemporaryDirectory() as directory:
        write_corpus(Path(directory))
        corpus = [] if any(Path(arg).is_file() for arg in sys.argv[1:]) else [directory]
        options = ["-max_len=2048", "-timeout=20", "-rss_limit_mb=2048", "-print_final_stats=1"]
        atheris.Setup([*sys.argv, *corpus, *options], one_input)
        atheris.Fuzz()


if __name__ == "__main__":
    main()
