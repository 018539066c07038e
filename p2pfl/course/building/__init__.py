"""The parts of `prepare`: reads the data of the seats, and builds a `Setup`."""
