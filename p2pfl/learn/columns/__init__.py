"""Models whose columns belong to several parties, and the steps by which trees grow."""
