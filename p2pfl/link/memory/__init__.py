"""Links inside one process, for simulations and tests."""
