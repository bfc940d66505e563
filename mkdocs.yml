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
  - Get started:
      - docs/tutorial.md
      - docs/concepts.md
      - docs/containers.md
      - docs/django.md
      - docs/django-postgresql.md
      - docs/celery.md
      - docs/your-scheduler.md
      - examples/README.md
  - Go to production:
      - docs/choose-a-store.md
      - docs/postgresql.md
      - docs/postgresql-administrators.md
      - docs/alarms.md
      - docs/web-ui.md
      - docs/security.md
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
      - docs/get-help.md
  - Without Celery:
      - docs/run.md
      - docs/other-schedulers.md
      - docs/locks.md
  - Only with our own store or etcd:
      - docs/production.md
      - docs/platforms.md
      - docs/operations.md
      - docs/etcd-api.md
  - Reference:
      - docs/settings.md
      - docs/policy-reference.md
      - docs/commands.md
      - docs/runs.md
      - docs/api.md
      - docs/rest.md
      - docs/limits.md
      - CHANGELOG.md
  - How it works:
      - docs/performance.md
      - benchmarks/RESULTS.md
      - ARCHITECTURE.md
      - docs/decisions/README.md
  - The project:
      - CONTRIBUTING.md
      - SECURITY.md
