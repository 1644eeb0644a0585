"""Display names, and the coordinated start of a run (``--wait-for``)."""
