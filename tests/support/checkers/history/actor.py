"""Client process for the randomized workload: ``actor.py KIND JSON``, where JSON is `ActorOptions`.

Exits when stdin closes. On a fatal client error it prints ``error TEXT`` and exits with code 3; kafka-python, for
example, fails if it is constructed while the broker is down.
"""

from __future__ import annotations

import faulthandler
import json
import os
import signal
import sys

from kafka.errors import KafkaError

from tests.support.checkers.history.actors import ACTORS, ActorOptions
from tests.support.checkers.history.clients.base import FatalClientError
from tests.support.checkers.history.gate import Breakpoints, emit


def main() -> None:
    """Run the client until it is stopped or fails."""
    faulthandler.register(signal.SIGUSR1)
    options = ActorOptions(**json.loads(sys.argv[2]))
    breakpoints = Breakpoints()
    try:
        ACTORS[sys.argv[1]](options, breakpoints).run()
    except (FatalClientError, KafkaError) as failure:
        emit("error", repr(failure))
        os._exit(3)  # Exit even if a client thread hangs.


if __name__ == "__main__":
    main()
