"""Sites that stay online, and the jobs that studies give them."""
