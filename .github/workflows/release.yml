# Turns a tag into a draft release. docs/development/releasing.md has the steps before and after.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # A wrong tag fails here at once, and not after the tests.
  tag:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .github/scripts/release-notes "$GITHUB_REF_NAME"

  ci:
    needs: tag
    uses: ./.github/workflows/ci.yml
    with:
      release-url: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}

  build:
    needs: ci
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container: rust:1.95-bookworm
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .github/scripts/prepare-container
      - uses: actions/download-artifact@v7
        with:
          pattern: client-*
          merge-multiple: true
          path: target/clients
      - run: .github/scripts/build-release "$GITHUB_REF_NAME" "$RELEASE_URL" target/publish target/clients/*
        env:
          RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
      - uses: actions/upload-artifact@v6
        with:
          name: release
          path: target/publish
          if-no-files-found: error

  # Only this job may write to the repository, and it runs none of the repository's code.
  draft:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: release
      - name: Make a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          (cd files && sha256sum --check SHA256SUMS)
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Muster ${GITHUB_REF_NAME#v}" --notes-file notes.md files/*
