name: ci

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      release-url:
        description: Where the release will be published, for the clients
        type: string
        default: ""

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/stages.yml
    with:
      released: true

  long-scenarios:
    uses: ./.github/workflows/stages.yml
    with:
      arguments: --only packages,lab-largest
      released: true

  rustdoc:
    uses: ./.github/workflows/stages.yml
    with:
      arguments: --only rustdoc

  minimum-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .github/scripts/check-minimum-rust

  client:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { runner: macos-15, system: macos-arm64, suffix: "" }
          - { runner: windows-2025, system: windows-amd64, suffix: .exe }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    defaults:
      run:
        shell: bash
    steps:
      # The client contains scripts for Linux, which must keep their line ends.
      - run: git config --global core.autocrlf false && git config --global core.protectNTFS false
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          sparse-checkout-cone-mode: false
          # Some sample trees have names that Windows forbids.
          sparse-checkout: |
            /*
            !/agent/testdata/host/
      - run: .github/scripts/build-client "$CLIENT" "$RELEASE_URL"
        env:
          CLIENT: muster-client-${{ matrix.system }}${{ matrix.suffix }}
          RELEASE_URL: ${{ inputs.release-url }}
      - uses: actions/upload-artifact@v6
        with:
          name: client-${{ matrix.system }}
          path: muster-client-*
          if-no-files-found: error
