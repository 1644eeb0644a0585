"""``gossamer sim``: simulate swarms in virtual time."""
