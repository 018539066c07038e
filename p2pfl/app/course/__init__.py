"""Course files: how they are read, checked, identified and built."""
