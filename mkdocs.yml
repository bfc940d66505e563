# `make docs` copies the pages to build/manual as the repository has them, so the same links work in both.
site_name: jobguard
docs_dir: build/manual
site_dir: build/site
use_directory_urls: false
strict: true
theme:
  name: readthedocs
  highlightjs: false  # it would be loaded from another host
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: /docs/decisions/0*.md
nav:
  - jobguard: README.md
  - Find an answer: docs/index.md
  - The main path:
      - docs/tutorial.md
      - docs/concepts.md
      - docs/first-project.md
      - docs/containers.md
      - docs/alarms.md
      - docs/locks.md
  - Go to production:
      - docs/what-changes.md
      - docs/celery.md
      - docs/your-scheduler.md
      - docs/web-ui.md
      - docs/security.md
      - docs/django.md
      - examples/README.md
  - Work with jobs:
      - docs/schedules.md
      - docs/policies.md
      - docs/subtasks.md
      - docs/checkpoints.md
      - docs/task-options.md
      - docs/testing.md
      - docs/applications.md
  - Keep it running:
      - docs/when-an-alarm-comes.md
      - docs/day-two.md
  - Without Celery:
      - docs/run.md
      - docs/other-schedulers.md
  - Stores:
      - docs/choose-a-store.md
      - docs/production.md
      - docs/operations.md
      - docs/postgresql.md
      - docs/postgresql-administrators.md
      - docs/etcd-api.md
  - Reference:
      - docs/settings.md
      - docs/policy-reference.md
      - docs/alarm-reference.md
      - docs/commands.md
      - docs/runs.md
      - docs/api.md
      - docs/rest.md
      - docs/limits.md
      - docs/compatibility.md
      - CHANGELOG.md
  - How it works:
      - docs/performance.md
      - benchmarks/RESULTS.md
      - ARCHITECTURE.md
      - docs/decisions/README.md
  - The project:
      - CONTRIBUTING.md
      - tests/README.md
      - SECURITY.md
