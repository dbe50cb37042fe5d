"""Run one fake API server per TLS certificate until killed.

The only argument is a directory. Each of its subdirectories holds ``leaf.pem``, ``leaf.key`` and
``ca.pem``, and gets a ``kubeconfig`` with that CA embedded. Prints ``serving`` once all are up.
"""

import base64
import contextlib
import signal
import sys
from pathlib import Path

import yaml

from tests.support.fakes.apiserver import FakeAPIServer, write_kubeconfig
from tests.support.objects import named_node

with contextlib.ExitStack() as servers:
    for directory in Path(sys.argv[1]).iterdir():
        tls = (directory / "leaf.pem", directory / "leaf.key")
        server = servers.enter_context(FakeAPIServer(tls=tls))
        server.put(named_node("node-1"))
        path = write_kubeconfig(directory / "kubeconfig", server)
        config = yaml.safe_load(path.read_text("utf-8"))
        embedded = base64.b64encode((directory / "ca.pem").read_bytes()).decode()
        config["clusters"][0]["cluster"]["certificate-authority-data"] = embedded
        path.write_text(yaml.safe_dump(config), "utf-8")
    print("serving", flush=True)
    signal.pause()
