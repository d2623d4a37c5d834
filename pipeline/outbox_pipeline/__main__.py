"""The entry point of `outboxctl` and `python -m outbox_pipeline`.

This module imports very little, so that Ctrl-C handling is in place before click and the commands load.
"""

from __future__ import annotations

import gc
import sys

from outbox_connectors.shared.service.signals import Interruption, trace_crashes
from outbox_connectors.shared.service.standard_output import outlive_readers

# New objects between two garbage collections. With the default of 700, imports take a tenth longer.
COLLECTION_OBJECTS = 10_000


def main() -> None:
    """Run `outboxctl` and exit."""
    trace_crashes()
    if "consume" not in sys.argv:  # that command runs the application, which has its own use of memory
        gc.set_threshold(COLLECTION_OBJECTS)
    interruption = Interruption()
    try:
        interruption.watch()
        outlive_readers()
        from outbox_pipeline import cli

        code = cli.run(sys.argv[1:], interruption)
        interruption.ignore_from_now()
    except BaseException:
        # Handle a Ctrl-C outside of a command, for example during imports. The exception can be of any type:
        # Python 3.11 turns a KeyboardInterrupt during __set_name__ into a RuntimeError.
        if not interruption.received:
            raise
        interruption.ignore_from_now()
        code = _report_interruption()
    sys.exit(code)


def _report_interruption() -> int:
    from outbox_pipeline import cli

    return cli.report_interruption(as_json="--json" in sys.argv)


if __name__ == "__main__":
    main()
