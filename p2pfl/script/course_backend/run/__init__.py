"""What each node knows of its run: the course, the seats, the stored results and models, and the end."""
