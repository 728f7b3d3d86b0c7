# The release gate, with one job per shard. This workflow has been checked with actionlint, but has not run yet.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  shards:
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - id: list
        run: |
          shards=$(script/test --shards)
          names=$(jq -Rc 'split(" ")' <<< "$shards")
          echo "names=$names" >> "$GITHUB_OUTPUT"

  test:
    needs: shards
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        shard: ${{ fromJSON(needs.shards.outputs.names) }}
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the takeover shards install older commits
          persist-credentials: false
      - uses: ./.github/actions/prepare-runner
      - if: matrix.shard == 'migration'
        run: |
          sudo /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y
          sudo apt-get install -y postgresql-13 postgresql-15-cron postgresql-16 postgresql-18 pgbouncer
      - run: sudo CI=1 script/test release "$SHARD"
        env:
          SHARD: ${{ matrix.shard }}
      - if: failure()
        run: sudo chown -R "$USER" .test-results
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: test-results-${{ matrix.shard }}
          path: .test-results
          include-hidden-files: true
