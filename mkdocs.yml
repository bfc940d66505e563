# `make docs` copies the pages to build/manual as the repository has them, so the same links work in both.
site_name: jobguard
docs_dir: build/manual
site_dir: build/site
use_directory_urls: false
strict: true
theme:
  name: material
  # The default fonts would be loaded from another host.
  font: false
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}
plugins:
  # This reads the search weights from the .meta.yml files under docs/.
  - meta
  # The default pipeline would drop words such as "at least".
  - search: {pipeline: [trimmer]}
extra_css: [docs/site.css]
markdown_extensions:
  - pymdownx.highlight: {pygments_lang_class: true}
  - pymdownx.superfences
  - toc: {permalink: true}
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: /docs/decisions/0*.md
nav:
  - Get started:
      - README.md
      - docs/tutorial.md
      - docs/your-project.md
      - docs/what-changes.md
      - docs/concepts.md
      - docs/index.md
  - Guides:
      - docs/alarms.md
      - docs/web-ui.md
      - docs/schedules.md
      - docs/your-scheduler.md
      - docs/policies.md
      - docs/nights.md
      - docs/subtasks.md
      - docs/checkpoints.md
      - docs/task-options.md
      - docs/locks.md
      - docs/live-configuration.md
      - docs/testing.md
      - docs/run.md
      - docs/other-schedulers.md
      - docs/applications.md
      - examples/README.md
  - Production:
      - docs/containers.md
      - docs/django.md
      - docs/celery.md
      - docs/when-an-alarm-comes.md
      - docs/day-two.md
      - docs/staging.md
      - docs/security.md
      - docs/choose-a-store.md
      - docs/production.md
      - docs/operations.md
      - docs/postgresql.md
      - docs/postgresql-administrators.md
  - Reference:
      - docs/settings.md
      - docs/policy-reference.md
      - docs/alarm-reference.md
      - docs/commands.md
      - docs/runs.md
      - docs/api.md
      - docs/rest.md
      - docs/etcd-api.md
      - docs/limits.md
      - docs/compatibility.md
      - docs/performance.md
      - benchmarks/RESULTS.md
  - The project:
      - CHANGELOG.md
      - CONTRIBUTING.md
      - ARCHITECTURE.md
      - docs/decisions/README.md
      - tests/README.md
      - store/README.md
      - SECURITY.md
