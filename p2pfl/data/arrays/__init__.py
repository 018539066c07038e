"""Arrays and images, from files, other libraries and streams."""
