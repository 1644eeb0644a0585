"""The checks of ``gossamer doctor``, one module for each thing that a node depends on."""
