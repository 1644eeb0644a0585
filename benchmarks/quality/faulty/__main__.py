"""The command is in ``table``, because worker processes cannot import a package's ``__main__``."""

import sys

from benchmarks.quality.faulty.table import main

sys.exit(main())
