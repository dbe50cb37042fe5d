"""Faults in the API server and the agent's connection to it. None may affect Service traffic.

Each fault is a generator: the code before ``yield`` runs when the fault starts, and the rest when
it ends. ``run.api`` is the fake API server. Its ``cut()`` aborts all connections, ``compact()``
expires old resourceVersions to force a relist, and ``heal()`` undoes ``fail()``.
"""

import json
import random
import time
from collections.abc import Iterator

from tests.long.faults.agent import READ_TIMEOUT
from tests.long.faults.run import Run
from tests.long.faults.schedule import ChangeType, Fault
from tests.support.fakes.apiserver import Fault as FaultyResponse
from tests.support.fakes.store import BY_KIND
from tests.support.objects import Object

PLURALS = ("services", "endpointslices", "nodes")
_RESOURCES = {"Service": "services", "EndpointSlice": "endpointslices", "Node": "nodes"}


def _killed(run: Run, rng: random.Random) -> Iterator[None]:
    """Stop the API server, then restart it at the same address."""
    run.api.stop()
    yield
    run.node.call(run.api.revive)


def _cut(run: Run, rng: random.Random) -> Iterator[None]:
    """Abort all connections several times."""
    for _ in range(rng.randint(1, 4)):
        run.api.cut()
        time.sleep(rng.uniform(0.0, 0.3))
    yield
    run.api.cut()


def _slow(run: Run, rng: random.Random) -> Iterator[None]:
    """Delay every chunk of every response."""
    run.api.lag = rng.uniform(0.1, 0.6)
    if rng.random() < 0.5:
        run.api.cut()
    yield
    run.api.lag = 0.0


def _stalled(run: Run, rng: random.Random) -> Iterator[None]:
    """Accept connections and keep them open, but send nothing."""
    run.api.stall()
    if rng.random() < 0.5:
        run.api.cut()
    yield
    run.api.resume()


def _gone(run: Run, rng: random.Random) -> Iterator[None]:
    """Expire the agent's resourceVersion, so that watches get HTTP 410 or an error event."""
    run.api.gone_as_status = rng.random() < 0.5
    run.api.cut()
    run.churn(rng)
    run.api.compact()
    yield
    run.api.compact()
    run.api.cut()


def _http_error(code: int, retry_after: str = "") -> ChangeType:
    """Return a fault that fails requests with HTTP ``code``, for one random resource or for all."""

    def act(run: Run, rng: random.Random) -> Iterator[None]:
        plural = rng.choice(("", *PLURALS))
        if rng.random() < 0.5:
            run.api.compact()
        run.api.fail(
            FaultyResponse(status=code, retry_after=retry_after), plural=plural, times=None
        )
        run.api.cut()
        yield
        run.api.heal()

    return act


def _garbage(run: Run, rng: random.Random) -> Iterator[None]:
    """Send invalid JSON and invalid events in watches and in other responses."""
    lines = (
        b"\x00\xff\xfe garbage\n", b"{]\n", b"[]\n", b'"text"\n', b"null\n", b'{"type":7}\n',
        b'{"type":"ADDED","object":{}}\n', b'{"type":"ADDED","object":null}\n',
        b'{"type":"UNKNOWN","object":{"metadata":{}}}\n', b"\n\n\n", b"<html>502</html>\n",
    )  # fmt: skip
    for _ in range(rng.randint(1, 3)):
        run.api.inject_bytes(rng.choice(PLURALS), rng.choice(lines), then_cut=rng.random() < 0.3)
    if rng.random() < 0.5:
        body = rng.choice([b"<html>who knows</html>", b"", b"[]", b"null", b"{}", b"\xff\xfe"])
        run.api.fail(FaultyResponse(body=body), plural=rng.choice(PLURALS), times=rng.randint(1, 3))
        run.api.compact()
        run.api.cut()
    yield
    run.api.heal()


def _truncated_object(run: Run, rng: random.Random) -> Iterator[None]:
    """Truncate watch responses, and sometimes list responses, in the middle of an object."""
    event = _random_event(run, "MODIFIED", rng)
    for plural in PLURALS:
        run.api.inject_bytes(plural, event[: rng.randrange(1, len(event) - 1)], then_cut=True)
    if rng.random() < 0.5:
        body = b'{"kind":"ServiceList","metadata":{"resourceVersion":"9"},"items":[{"metad'
        run.api.fail(FaultyResponse(body=body), verb="list", plural=rng.choice(PLURALS), times=2)
        run.api.compact()
    yield
    run.api.heal()
    run.api.cut()


def _expired_credentials(run: Run, rng: random.Random) -> Iterator[None]:
    """Reject the current token, and write a valid token to the token file later."""
    token = f"token-{rng.randrange(1 << 30)}"
    run.api.token = token
    run.api.cut()
    yield
    (run.directory / "agent" / "token").write_text(token)


def _certificate(run: Run, rng: random.Random) -> Iterator[None]:
    """Serve a certificate from an untrusted CA, then a trusted certificate."""
    certificates = run.stage.certificates
    run.api.change_certificate(*certificates.untrusted)
    run.api.cut()
    yield
    run.api.change_certificate(*rng.choice([certificates.renewed, certificates.first]))
    if rng.random() < 0.5:
        run.api.cut()


def _missing_in_a_list(run: Run, rng: random.Random) -> Iterator[None]:
    """Delete objects while watches fail, so that only the next list reveals the deletions."""
    run.api.fail(FaultyResponse(status=503), verb="watch", times=None)
    run.api.cut()
    for kind, _, name in sorted(run.api.store.keys()):
        if name.startswith("churn") and rng.random() < 0.5:
            run.api.delete(kind, name)
    yield
    run.api.compact()
    run.api.heal()


def _random_event(run: Run, event_type: str, rng: random.Random, kind: str = "Service") -> bytes:
    """Return a watch event with the current state of a random object of this kind."""
    names = [key for key in sorted(run.api.store.keys()) if key[0] == kind]
    return _event_line(run, event_type, rng.choice(names))


def _event_line(run: Run, event_type: str, key: tuple[str, str, str]) -> bytes:
    """Return an object's watch event as a JSON line, or a DELETED event if the object is gone."""
    kind, namespace, name = key
    stored = run.api.store.get(BY_KIND[kind], namespace, name)
    if stored is None:  # deleted in the meantime
        meta = {"namespace": namespace, "name": name, "resourceVersion": "1"}
        return json.dumps({"type": "DELETED", "object": {"metadata": meta}}).encode() + b"\n"
    body = stored.whole(BY_KIND[kind]).decode()
    return f'{{"type":"{event_type}","object":{body}}}\n'.encode()


def _replayed(run: Run, rng: random.Random) -> Iterator[None]:
    """Send duplicate and reordered events, and the deletion of an unknown object."""
    yield
    for _ in range(rng.randint(2, 6)):
        kind = rng.choice(["Service", "EndpointSlice", "Node"])
        raw = _random_event(run, rng.choice(["ADDED", "MODIFIED"]), rng, kind)
        run.api.inject_bytes(_RESOURCES[kind], raw * rng.randint(1, 3))
    ghost = {"metadata": {"namespace": "default", "name": "ghost", "resourceVersion": "1"}}
    line = json.dumps({"type": "DELETED", "object": ghost}) + "\n"
    run.api.inject_bytes(rng.choice(PLURALS), line.encode())


def _stale_events(run: Run, rng: random.Random) -> Iterator[None]:
    """Replay old versions of objects, each followed by the current version."""
    keys = [key for key in sorted(run.api.store.keys()) if key[0] in _RESOURCES]
    chosen = rng.sample(keys, min(len(keys), 12))
    past = [(key, _event_line(run, "MODIFIED", key)) for key in chosen]
    yield
    run.churn(rng)
    for key, line in past:
        run.api.inject_bytes(_RESOURCES[key[0]], line + _event_line(run, "MODIFIED", key))
    if rng.random() < 0.5:
        run.api.cut()


def _invalid_objects(run: Run, rng: random.Random) -> Iterator[None]:
    """Add malformed Services, including an injection attempt, and an unusable EndpointSlice."""
    bad: list[Object] = [
        {"kind": "Service", "metadata": {"name": "bad-1", "namespace": "default"}, "spec": None},
        {"kind": "Service", "metadata": {"name": "bad-2", "namespace": "default"},
         "spec": {"clusterIP": "-j ACCEPT", "ports": [{"port": "80; reboot"}]}},
        {"kind": "EndpointSlice", "metadata": {"name": "bad-3", "namespace": "default",
         "labels": {"kubernetes.io/service-name": "web"}}, "addressType": "FQDN",
         "endpoints": None, "ports": None},
    ]  # fmt: skip
    run.api.put(*bad)
    if rng.random() < 0.5:
        run.api.compact()
        run.api.cut()
    yield
    for obj in bad:
        run.api.delete(obj["kind"], obj["metadata"]["name"])


FAULTS = (
    Fault("API server: killed and started again", _killed),
    Fault("API server: connections cut", _cut),
    Fault("API server: slow", _slow),
    Fault(
        "API server: silent", _stalled, log_events=("watch timeout",), seconds=READ_TIMEOUT + 0.5
    ),
    Fault("API server: 410", _gone),
    Fault("API server: 429 with Retry-After", _http_error(429, "1")),
    Fault("API server: 500", _http_error(500)),
    Fault("API server: 403 for a while", _http_error(403)),
    Fault("API server: garbage", _garbage),
    Fault("API server: half an object", _truncated_object),
    Fault("API server: expired credentials", _expired_credentials),
    Fault("API server: a certificate that changes", _certificate),
    Fault("API server: objects missing in a list", _missing_in_a_list),
    Fault("API server: duplicate and reordered events", _replayed),
    Fault("API server: old events again", _stale_events),
    Fault("API server: invalid objects", _invalid_objects),
)
