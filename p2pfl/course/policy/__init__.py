"""A site's view of a course: its terms, and whether they keep the policy. Nothing here needs torch."""
