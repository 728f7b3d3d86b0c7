# The journey with what a new user gets today: the newest Python dependencies, the public images and current packages.
# This workflow has been checked with actionlint, but has not run yet.
name: weekly

on:
  schedule:
    - cron: "23 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  # tests/unit/local/test_workflows.py compares these with the images of a new inventory.
  PUBLIC_IMAGES: debian:trixie-slim python:3.15-slim-trixie pgvector/pgvector:0.8.7-pg18-trixie

jobs:
  journey:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        profile: [stable, ubuntu] # the servers: Debian 13 and Ubuntu 24.04
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare-runner
      - name: Pull the public images, because the lab would replace a missing one with a stand-in
        run: xargs -n 1 docker pull <<< "$PUBLIC_IMAGES"
      - run: sudo CI=1 KBPG_LAB_PROFILE="$PROFILE" script/test journey --newest
        env:
          PROFILE: ${{ matrix.profile }}
      - name: Verify that no stand-in was built
        run: |
          stand_ins=$(docker images --filter label=kbpg.stand-in --format '{{.Repository}}:{{.Tag}}')
          if [ -n "$stand_ins" ]; then
            echo "the journey ran on stand-in images: $stand_ins"
            exit 1
          fi
      - if: failure()
        run: sudo chown -R "$USER" .test-results
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: test-results-${{ matrix.profile }}-${{ matrix.runner }}
          path: .test-results
          include-hidden-files: true
