"""The parts of `make bench`, which compares the working tree with the last release."""
