"""Run an agent that doesn't notice drift by itself, so that it stays for ``onenth verify`` to find.

If ``$PAUSE_AUDIT`` names a file that exists, a full audit writes to it after its first chunk, and
then makes no progress until the file is deleted.
"""

import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from agent.cli.main import main
from agent.failover.table.auditor import TableAuditor
from agent.nftables.sync.syncer import NftablesSyncer
from agent.proxy.iptables.sync.syncer import IptablesSyncer
from agent.proxy.sync.drift import Drift

AuditAll = Callable[[Any], Iterator[list[Drift] | None]]


def _pausable(audit_all: AuditAll, pause: Path) -> AuditAll:
    def run(syncer: Any) -> Iterator[list[Drift] | None]:
        chunks = audit_all(syncer)
        yield next(chunks)
        if pause.is_file():
            pause.write_text("paused", "ascii")
        while pause.is_file():
            time.sleep(0.02)
            yield []
        yield from chunks

    return run


if __name__ == "__main__":
    for kind in (IptablesSyncer, NftablesSyncer):
        audit_all = _pausable(kind.audit_all, Path(os.environ.get("PAUSE_AUDIT", "")))
        mock.patch.multiple(
            kind, poll=lambda _: [], audit=lambda _: iter(()), audit_all=audit_all
        ).start()
    mock.patch.object(TableAuditor, "check", return_value=None).start()
    main()
