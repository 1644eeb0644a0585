"""A change of plan: planning it, deciding it, and entering the run that follows."""
