"""Documents in the form in which a run shares them: converting the user's files, and reading the result."""
