# `.venv/bin/mkdocs serve` shows the manual, and `.venv/bin/mkdocs build` writes it to build/manual.
site_name: lxd-node
docs_dir: doc
site_dir: build/manual
strict: true
use_directory_urls: false
theme:
  name: readthedocs
  highlightjs: false  # It would be loaded from another site.
extra_css: [manual.css]
markdown_extensions:
  - pymdownx.superfences  # Code blocks in lists, indented by four spaces.
  - pymdownx.highlight: {use_pygments: false}
hooks: [scripts/lib/mkdocs_hooks.py]
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - index.md
  - Getting started:
      - concepts.md
      - tutorial.md
      - glossary.md
      - coming-from-proxmox.md
      - coming-from-docker.md
      - migrating-from-lxd.md
  - Setting up:
      - installation.md
      - clustering.md
      - web-ui.md
      - command-line.md
  - Instances:
      - instance-configuration.md
      - application-containers.md
      - compose.md
      - stacks.md
      - recipes.md
      - virtual-machines.md
      - cloud-init.md
  - Storage and networks:
      - storage.md
      - networking.md
      - overlays.md
      - fixed-addresses.md
  - Protecting services:
      - failover.md
      - offsite-backups.md
      - trash.md
      - backups-and-moves.md
  - Teams and access:
      - access.md
      - projects.md
      - authentication.md
      - single-sign-on.md
      - threat-model.md
  - Operating:
      - notifications.md
      - monitoring.md
      - maintenance.md
      - events.md
      - operations.md
      - sizing.md
  - Failures:
      - troubleshooting.md
      - full-disk.md
      - recovery.md
      - lost-cluster.md
  - Reference:
      - reference/configuration.md
      - reference/commands.md
      - reference/rest-api.md
      - reference/extensions.md
      - reference/entitlements.md
      - reference/metrics.md
      - reference/events.md
      - lxd-differences.md
  - For developers:
      - development/architecture.md
      - known-gaps.md
      - development/lab.md
      - development/release-check.md
      - development/benchmarks.md
