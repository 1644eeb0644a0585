"""How much faulty members harm a swarm, and how much the protection against them costs an honest one."""
