# What Prometheus asks the nodes of compose.yaml, from a container in their network.
global:
  scrape_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: p2pfl
    static_configs:
      - targets: ["north:9400", "south:9400", "east:9400"]
