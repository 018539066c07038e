"""The back end with a server or in gossip, which runs a script's `Group` as a course.

Each room imports only from those below it:

    site/      a script's loop: it gets its rounds from the course, and gives it its updates
    serving/   the server and the edge servers
    (here)     one node in one run, which both of those build; see seat.py
    pooling/   `group.average` and `group.sum`
    run/       what each node knows and stores of its run, up to its end
"""
