name: ci

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/stages.yml
    with:
      released: true

  minimum-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check the program with the rust-version of Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "${version:?}" --profile minimal
          cargo "+$version" check --locked --package muster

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
      - run: cargo build --locked --release --package muster-client
      - name: Make a token and user-data
        env:
          CLIENT: muster-client-${{ matrix.system }}${{ matrix.suffix }}
          SUFFIX: ${{ matrix.suffix }}
        run: |
          cp "target/release/muster-client$SUFFIX" "$CLIENT"
          "./$CLIENT" user-data --token-file token --floating-address 10.0.0.100 >user-data.yaml
          grep -qF "$(cat token)" user-data.yaml
      - uses: actions/upload-artifact@v6
        with:
          name: client-${{ matrix.system }}
          path: muster-client-*
          if-no-files-found: error

  rustdoc:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: cargo doc --locked --workspace --no-deps
        env:
          RUSTDOCFLAGS: -D warnings
