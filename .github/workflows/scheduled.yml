name: Scheduled

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

env:
  # Ubuntu 24.04 denies Chromium its sandbox. The browser opens only the tests' own pages on 127.0.0.1.
  OUTBOX_TEST_BROWSER_SANDBOX: "off"
  PYTHON: python3  # that of setup-python; scripts/install would prefer /usr/bin/python3

jobs:
  long:
    strategy:
      fail-fast: false
      matrix:
        target: [soak]
        part: # those of `scripts/soak --list`
          - kills
          - consumers
          - jobs
          - relay
          - operations
          - cluster
          - hundred-pipelines
          - guides
          - upgrades
          - long-running
          - loss-detection
          - random-faults
          - connector-changes
          - worker-faults
          - alerts
          - shared-servers
          - steps-connector
          - steps-shards
          - steps-adopted
          - steps-relay
          - fault-matrix
          - broker-restarts
          - fuzz-inputs
          - fuzz-events
        include:
          - target: test-matrix
          - target: test-upstream
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.part && 90 || 240 }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
          fetch-depth: 0 # tests/upgrades installs the previous release from the history
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version: |
            3.11
            3.12
            3.14
            3.15
            3.13
      - uses: actions/setup-java@b6effb05e454b25005698d916606bdc6ffcbf961 # v5.7.0
        with:
          distribution: temurin
          java-version: "21"
          cache: maven
      # The tests install pg_upgrade and Patroni with it.
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      - run: .ci/run ${{ matrix.target }} PART=${{ matrix.part }}
      - if: failure()
        uses: actions/upload-artifact@330a01c490aca151604b8cf639adc76d48f6c5d4 # v5.0.0
        with:
          name: logs-${{ matrix.part || matrix.target }}
          path: |
            .stack/test-logs
            .stack/test*/logs
          include-hidden-files: true
