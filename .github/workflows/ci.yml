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

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          # scripts/try-pythons tests the wheel on each of them.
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
      - run: .ci/run
      - run: scripts/try-pythons
      - if: failure()
        uses: actions/upload-artifact@v5
        with:
          name: test-logs
          path: |
            .stack/test-logs
            .stack/test*/logs
          include-hidden-files: true
