name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # Ubuntu 24.04 denies Chromium its sandbox. The browser opens only the tests' own pages on 127.0.0.1.
  OUTBOX_TEST_BROWSER_SANDBOX: "off"
  PYTHON: python3  # that of setup-python; scripts/install would prefer /usr/bin/python3

jobs:
  # Together these jobs run every test of both tiers once, which tests/integration/stack/test_ci.py checks.
  test:
    name: ${{ matrix.part || 'quick' }}
    strategy:
      fail-fast: false
      matrix:
        target: [test-slow]
        part:
          - postgres
          - kafka
          - connect-operations
          - connect-provision
          - connect-scenarios
          - connect-other
        include:
          - target: test
    runs-on: ubuntu-24.04
    timeout-minutes: 50 # at most 30 for the tests, and time for one that hangs to be reported
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          fetch-depth: 0 # the tests of upgrades read the previous release from the history
          persist-credentials: false
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version: "3.13"
      - uses: actions/setup-java@b6effb05e454b25005698d916606bdc6ffcbf961 # v5.7.0
        with:
          distribution: temurin
          java-version: "21"
          cache: maven
      - run: .ci/run ${{ matrix.target }} PART=${{ matrix.part }}
      # The release workflow attaches these to the release.
      - uses: actions/upload-artifact@330a01c490aca151604b8cf639adc76d48f6c5d4 # v5.0.0
        with:
          name: results-${{ matrix.part || 'quick' }}
          path: .stack/test-logs/*.xml
          include-hidden-files: true
          if-no-files-found: error
      - if: failure()
        uses: actions/upload-artifact@330a01c490aca151604b8cf639adc76d48f6c5d4 # v5.0.0
        with:
          name: logs-${{ matrix.part || 'quick' }}
          path: |
            .stack/test-logs
            .stack/test*/logs
          include-hidden-files: true

  pythons:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          # scripts/try-pythons tests the wheel on each of them.
          python-version: |
            3.11
            3.12
            3.14
            3.15
            3.13
      - run: .ci/run install
      - run: scripts/try-pythons

  # Releases are qualified on Linux (docs/reference/versions.md), so a failure here does not hold one up.
  macos:
    runs-on: macos-15
    continue-on-error: true
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version: "3.13"
      - uses: actions/setup-java@b6effb05e454b25005698d916606bdc6ffcbf961 # v5.7.0
        with:
          distribution: temurin
          java-version: "21"
          cache: maven
      # The tests follow printed steps with psql.
      - run: brew install libpq && echo "$(brew --prefix libpq)/bin" >> "$GITHUB_PATH"
      - run: make demo && scripts/stack down
      - run: make test
        env:
          OUTBOX_TEST_WORKERS: 2 # each has servers of its own, and the runner has 7 GB
