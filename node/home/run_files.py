"""The names of those files in a run's folder that a successor keeps. ``node.runs.successors`` lists them."""

BASE_PATH, PRECISION = "base-path", "precision.json"
BLOCKED, PAUSE, FINISH = "blocked.json", "pause.json", "finish.json"
START, ROLE, JOINED = "start.json", "volunteer.json", "joined"
SWARM_KEY, ROUNDING = "swarm.key", "rounding.json"
