"""Run the agent with a very short watch backoff, to speed up tests with many API reconnects.

Only the backoff's bounds are overridden, so a broken watch still takes the production code path.
"""

import functools

import agent.daemon.components
from agent.cli.main import main
from agent.proxy.cluster.api_source import WatchSettings

if __name__ == "__main__":
    vars(agent.daemon.components)["WatchSettings"] = functools.partial(
        WatchSettings, backoff_first=0.02, backoff_cap=0.1
    )
    main()
