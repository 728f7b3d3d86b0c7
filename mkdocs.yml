site_name: kbpg
site_description: Highly available PostgreSQL on a few plain servers
use_directory_urls: false
theme:
  name: readthedocs
  highlightjs: false  # would load from a third party
  navigation_depth: 2
extra_css: [images/site.css]
markdown_extensions: [pymdownx.superfences]  # code blocks inside lists
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: /adr/0*.md
nav:
  - Overview: index.md
  - Get started:
      - tutorial.md
      - concepts.md
      - health.md
      - production.md
      - layouts.md
      - install.md
      - hetzner.md
      - applications.md
      - connecting.md
      - import.md
      - adopting.md
      - keybuzz.md
  - Handle an outage:
      - outage.md
      - emergencies.md
      - incidents.md
      - support.md
      - restore.md
      - disaster-recovery.md
  - Operate:
      - operations.md
      - backup.md
      - query-history.md
      - advice.md
      - vector-search.md
      - monitoring.md
      - drills.md
      - logs.md
      - maintenance.md
      - configuration.md
      - extensions.md
      - cdc.md
      - major-upgrade.md
      - migration-verification.md
      - downloads.md
      - upgrading-kbpg.md
      - teams.md
  - Grow:
      - growing.md
      - resizing.md
      - storage.md
      - replicas.md
      - sites.md
      - virtual-ip.md
      - etcd.md
  - Secure:
      - security.md
      - containers.md
      - application-code.md
      - patroni.md
      - credentials.md
      - tls.md
      - access.md
      - firewall.md
      - object-lock.md
      - disk-encryption.md
  - Reference:
      - commands.md
      - json.md
      - command-restrictions.md
      - inventory.md
      - timeouts.md
      - findings.md
      - benchmarks.md
      - tested.md
      - architecture.md
      - extending.md
      - adr/README.md
