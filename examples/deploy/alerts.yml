# Alerts for every kind of node. Raise the first limit if a round of your course takes longer than an hour.
groups:
  - name: p2pfl
    rules:
      # A dead node has no series of its own. These two rules need the job's name in prometheus.yml.
      - alert: NodeDown
        expr: up{job="p2pfl"} == 0
        for: 2m
        annotations:
          summary: The node does not answer. If its course has ended, remove it from the targets.
      - alert: NoNodeWatched
        expr: absent(up{job="p2pfl"})
        for: 5m
        annotations:
          summary: Prometheus has no target in the job p2pfl, so no other alert can fire.
      - alert: CourseStandsStill
        expr: p2pfl_round_running_seconds > 3600
        annotations:
          summary: A round began over an hour ago. p2pfl status shows what it waits for.
      - alert: MemberMissing
        expr: p2pfl_members_missing > 0
        for: 5m
        annotations:
          summary: The node has no link to its coordinator, a client or a neighbour.
      - alert: RunWaitsForSite
        expr: p2pfl_waits_for_site > 0
        for: 5m
        annotations:
          summary: The run cannot go on without a node that is missing. p2pfl status names it, and says what to do.
      - alert: UpdatesMissing
        expr: increase(p2pfl_updates_missing_total[15m]) > 0
        annotations:
          summary: Rounds went on without some updates. The label cause says why.
      - alert: PeerMisbehaves
        expr: increase(p2pfl_violations_total[15m]) > 0
        annotations:
          summary: A peer broke the protocol.
      - alert: HandlerFails
        expr: increase(p2pfl_handler_failures_total[15m]) > 0
        annotations:
          summary: Code on this node failed. Its log has the error.
      - alert: EventLoopBlocked
        expr: p2pfl_event_loop_lag_seconds > 1
        for: 5m
        annotations:
          summary: Something keeps blocking the event loop.
      - alert: DiskNearlyFull
        expr: p2pfl_disk_free_bytes < 200e6
        annotations:
          summary: Less than 200 MB are free for the run folder.
