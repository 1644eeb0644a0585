"""Reading users' files into documents and examples, and the held-out split."""
