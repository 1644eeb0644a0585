"""The doctor's trial step, and the sections of ``--gpu``. Each runs in a process that a faulty driver may crash."""
