"""Apps that were written for Flower (https://flower.ai): their clients in a course, or whole apps."""
