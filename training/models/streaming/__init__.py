"""Layer streaming: training adapters on a frozen base model that does not fit on the device."""
