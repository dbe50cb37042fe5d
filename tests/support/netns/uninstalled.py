"""Run the agent like ``python -m agent``, but make every import fail after SIGUSR2.

That is what an agent sees once its package is reinstalled, or when it can't open files. Each module
that it asks for is named on stderr, because a library may well hide the error.
"""

import os
import signal
import sys

from agent.__main__ import main


class NothingInstalled:
    @staticmethod
    def find_spec(name: str, *_: object) -> None:
        os.write(2, f"late import of {name}\n".encode())
        raise ModuleNotFoundError(name, name=name)


def uninstall(*_: object) -> None:
    sys.meta_path.insert(0, NothingInstalled)
    os.write(2, b"uninstalled\n")


if __name__ == "__main__":
    signal.signal(signal.SIGUSR2, uninstall)
    main()
