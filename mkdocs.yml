site_name: p2pfl
site_dir: build/site
theme:
  name: material
  font: false # fonts would be loaded from another host; with `repo_url`, so would the repository's stars
  features: [content.code.copy, navigation.footer, search.highlight]
extra_css: [site.css]
hooks: [tests/reference/site.py]
markdown_extensions:
  - toc:
      permalink: true
  - pymdownx.highlight:
      default_lang: bash # of indented blocks, which are commands
      pygments_lang_class: true # for site.css
  - pymdownx.superfences
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: /project/
nav:
  - Start: README.md
  - First steps:
      - Installing: how-to/install.md
      - Your PyTorch model among peers: tutorials/model.md
      - Simulate, launch and deploy a script: how-to/one-script.md
      - Choose the topology of a script: how-to/topologies.md
      - Train in rounds (FedAvg, DiLoCo): how-to/rounds.md
      - Optimizers and personalized layers: how-to/local-state.md
      - Curves: how-to/curves.md
      - Export the model: how-to/get-the-model.md
      - Outliers and diverged updates: how-to/outliers.md
      - DP-SGD in a script: how-to/record-noise.md
      - First weights: how-to/first-weights.md
      - Pre-empted jobs: how-to/preemption.md
      - A course among peers: how-to/peers.md
  - Next steps:
      - Quantization and overlap in a script: how-to/slow-links.md
      - Hugging Face and Lightning: how-to/trainers.md
      - Several GPUs at a site: how-to/several-gpus.md
      - Workers that fork: how-to/forking.md
      - Run a group as a service: how-to/group-service.md
      - On Windows: how-to/windows.md
  - More tutorials:
      - Simulate a course and compare: tutorials/simulate.md
      - Ask a study's questions: tutorials/studies.md
      - Messages and handlers: tutorials/messages.md
  - Other ways in:
      - Join a course with your loop: how-to/training-loop.md
      - Average tensors among peers: how-to/group.md
      - A node in your own program: how-to/embedding.md
      - Gossip and topologies: how-to/gossip.md
      - A course with a server (FedAvg): how-to/server.md
      - Flower apps: how-to/flower.md
  - Train and simulate:
      - Models: how-to/models.md
      - Data and formulas: how-to/data.md
      - Images: how-to/images.md
      - Chats and instructions: how-to/chats.md
      - Measure and use a model: how-to/metrics.md
      - Simulate and tune: how-to/simulation.md
      - Simulate your own protocol: how-to/simulate-a-protocol.md
      - GPUs and large models: how-to/large-models.md
      - Quantization and sparsification in a course: how-to/fewer-bytes.md
      - Streaming gossip: how-to/streaming-gossip.md
      - Other tasks and graphs: how-to/tasks.md
      - Your own algorithm: how-to/extending.md
  - Tables and studies:
      - Choose a method for tables: how-to/tables.md
      - Statistics: how-to/statistics.md
      - Trees: how-to/trees.md
      - Regression: how-to/regression.md
      - Survival: how-to/survival.md
      - Clusters: how-to/clusters.md
      - Weights: how-to/weights.md
      - Small cells: how-to/small-cells.md
      - Differential privacy on tables: how-to/noise-on-tables.md
      - Vertical federated learning: how-to/vertical.md
      - Standing sites: how-to/sites.md
  - Deploy:
      - Hosts and networks: how-to/hosts.md
      - Open and endless courses: how-to/open-courses.md
      - Secure aggregation in a course: how-to/secure-aggregation.md
      - Differential privacy in a course: how-to/differential-privacy.md
      - A site's policy: how-to/policy.md
      - Audit a course: how-to/audit.md
      - Monitor and operate: how-to/operation.md
  - Explanation:
      - Design, and where to begin: explanation/design.md
      - Architecture: explanation/architecture.md
      - Privacy and threats: explanation/privacy.md
      - The threat model: explanation/threat-model.md
      - What the members of a group learn: explanation/group-secrets.md
      - Faults: explanation/faults.md
      - How long a run waits: explanation/waiting.md
      - Results: explanation/results.md
      - Benchmarks: explanation/benchmarks.md
  - Reference:
      - Commands: reference/commands.md
      - Groups and scripts: reference/groups.md
      - A script in other topologies: reference/topologies.md
      - Course files: reference/course-files.md
      - Rules and limits of courses: reference/courses.md
      - How a course reads data: reference/data.md
      - Algorithms: reference/algorithms.md
      - Settings and rules of methods on tables: reference/table-methods.md
      - Hosts, sites and operation: reference/hosts.md
      - Python API: reference/api.md
      - Status as JSON: reference/status.md
      - Protocol: reference/protocol.md
      - Files of a run: reference/files.md
      - Tested stacks: reference/stacks.md
      - Glossary: reference/glossary.md
      - Coming from FederatedScope: reference/federatedscope.md
