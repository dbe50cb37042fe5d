"""Run the agent against a constantly changing cluster, and check for resource leaks.

Exits with status 0 only if the growth in threads, file descriptors and memory is within limits, and
the kernel's rules are correct at the end.
"""

import argparse
import signal
import sys

from agent.diagnostics.testbed.namespaces import sweep
from tests.long.soak.soak import Plan, Soak, print_line
from tests.support.netns.running import BACKENDS, NFTABLES


def main() -> int:
    """Run the soak test and print the growth of each resource."""
    parser = argparse.ArgumentParser(prog="python -m tests.long.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--services", type=int, default=2000)
    parser.add_argument(
        "--reconnects",
        type=int,
        default=0,
        help="run for this many reconnects instead of --minutes",
    )
    parser.add_argument("--rate", type=float, default=3.0, help="cluster changes per second")
    parser.add_argument("--backend", choices=(*BACKENDS, NFTABLES), default="nft")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--failing", action="store_true", help="keep calling every Service in vain")
    args = parser.parse_args()
    plan = Plan(**vars(args))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # run the cleanup handlers
    sweep()
    with Soak(plan) as soak:
        print_line(f"running: {plan}")
        soak.run()
        lines = list(soak.lines())
        unit = "reconnects" if plan.reconnects else "hours"
        print_line(f"growth over {soak.span():.2f} {unit} after the warm-up:")
        for line in lines:
            print_line(str(line))
        correct = soak.verify()
        print_line(f"the rules are {'correct' if correct else 'NOT correct'}")
    return 0 if correct and all(line.flat for line in lines) else 1


if __name__ == "__main__":
    sys.exit(main())
