# A tag vX.Y.Z becomes a draft release. A maintainer publishes it: see docs/project/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: scripts/release-notes "$GITHUB_REF_NAME" > notes.md
      - run: make dist sbom image
        env:
          OUTBOX_REPOSITORY_URL: ${{ github.server_url }}/${{ github.repository }}
      - run: docker save --output dist/image.tar "outbox-pipeline:$(scripts/version)" && gzip dist/image.tar
      - uses: actions/upload-artifact@v5
        with:
          name: release
          path: |
            dist
            notes.md

  # The only job that may write or sign. It runs no code of the project or its dependencies.
  draft:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      attestations: write
      contents: write
      id-token: write
    steps:
      - uses: actions/download-artifact@v6
        with:
          name: release
      - uses: actions/attest-build-provenance@v3
        with:
          subject-path: dist/*
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --notes-file notes.md
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
