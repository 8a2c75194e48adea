"""``python -m tests.bench.kafka``."""

import sys

from tests.bench.kafka.cli import main

sys.exit(main())
