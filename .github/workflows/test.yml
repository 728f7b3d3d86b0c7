# The lab pulls the public base images here. This workflow has been checked with actionlint, but has not run yet.
name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # upgrade tests install older commits
          persist-credentials: false
      - uses: ./.github/actions/prepare-runner
      - run: sudo CI=1 script/test
      - if: failure()
        run: sudo chown -R "$USER" .test-results
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: test-results
          path: .test-results
          include-hidden-files: true
