"""How well a pretrained model learns a language: alone with each plan, and in a swarm."""
