"""The sections of ``gossamer doctor --gpu``. Each runs in a process of its own, which a faulty driver may crash."""
