"""Scripts and services: `Group`, and the loop of rounds that is the same in every topology."""
