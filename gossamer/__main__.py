"""Entry point for ``python -m gossamer``, which runs the CLI with a specific interpreter."""

import sys

from gossamer.cli.main import main

sys.exit(main())
