"""How much of the members' work is merged: with many members, bad links, newcomers and crashes."""
