name: Scheduled

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    strategy:
      fail-fast: false
      matrix:
        target: [soak, test-matrix]
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # tests/upgrades installs the previous release from the history
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.11
            3.12
            3.14
            3.13
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "21"
          cache: maven
      - uses: mamba-org/setup-micromamba@v2 # tests/upgrades installs pg_upgrade with it
      - run: .ci/run ${{ matrix.target }}
      - if: failure()
        uses: actions/upload-artifact@v5
        with:
          name: logs-${{ matrix.target }}
          path: |
            .stack/test-logs
            .stack/test*/logs
          include-hidden-files: true
