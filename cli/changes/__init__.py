"""The commands with which an organiser changes a run and addresses its members, and how members follow."""
