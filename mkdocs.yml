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
  - tutorial.md
  - Setting up:
      - installation.md
      - clustering.md
      - failover.md
      - storage.md
      - networking.md
      - overlays.md
      - external-addresses.md
      - authentication.md
      - single-sign-on.md
      - acme.md
      - access.md
      - projects.md
      - migrating-from-lxd.md
      - maas.md
  - Using instances:
      - instance-configuration.md
      - application-containers.md
      - compose.md
      - virtual-machines.md
      - cloud-init.md
      - docker-in-a-container.md
      - other-clients.md
      - backups-and-moves.md
      - trash.md
      - operations.md
  - Operating:
      - command-line.md
      - web-ui.md
      - monitoring.md
      - notifications.md
      - offsite-backups.md
      - performance.md
      - troubleshooting.md
      - maintenance.md
      - upgrades.md
      - events.md
      - recovery.md
      - lost-cluster.md
      - full-disk.md
      - threat-model.md
  - Reference:
      - reference/configuration.md
      - reference/commands.md
      - command-output.md
      - reference/rest-api.md
      - reference/extensions.md
      - reference/entitlements.md
      - reference/metrics.md
      - reference/events.md
      - request-limits.md
      - lxd-differences.md
  - Developing:
      - architecture.md
      - known-gaps.md
      - lab.md
      - release-check.md
