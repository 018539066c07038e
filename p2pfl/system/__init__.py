"""What p2pfl asks of the operating system and of Python: safe files, forks, threads, memory and garbage collection."""
