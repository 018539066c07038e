"""The parts of a training job that need no service: slots, the process group, and files."""
