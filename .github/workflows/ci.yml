name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    # The tests fetch Debian's builds of PostgreSQL, etcd, RabbitMQ and Chromium.
    container:
      image: python:3.15-bookworm
      options: --init --shm-size=4g
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          # The tests build the earlier releases from the history.
          fetch-depth: 0
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$PWD"
      # micromamba fetches Helm.
      - uses: mamba-org/setup-micromamba@v2
      - name: Check the change
        if: github.event_name != 'schedule'
        run: .ci/run
      - name: Test with the newest dependencies, each week
        if: github.event_name == 'schedule'
        run: make bounds ARGS=--only=newest
