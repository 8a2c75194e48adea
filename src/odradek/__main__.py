"""Entry point for `python -m`, equivalent to the `odradek` command."""

import sys

from odradek.broker.tools.cli import main

if __name__ == "__main__":
    sys.exit(main())
