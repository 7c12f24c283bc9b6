# Turns a tag into a draft release. docs/development/releasing.md has the steps before and after.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  build:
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
      - name: Compare the tag with the version, and take the notes from the changelog
        run: |
          version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "The tag is $GITHUB_REF_NAME, but Cargo.toml has version $version."
            exit 1
          fi
          mkdir -p target/publish
          awk -v version="$version" '/^## / { inside = ($2 == version); next } inside' CHANGELOG.md >target/publish/notes.md
          if [ ! -s target/publish/notes.md ]; then
            echo "CHANGELOG.md has no section for $version."
            exit 1
          fi
      - name: Build programs, packages and checksums
        run: |
          # The packages carry the time of the commit.
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          images/packages/build --out "$PWD/target/publish/files" --twice
      - uses: actions/upload-artifact@v6
        with:
          name: release
          path: target/publish
          if-no-files-found: error

  # Only this job may write to the repository, and it runs none of the repository's code.
  draft:
    needs: [ci, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: release
      - uses: actions/download-artifact@v7
        with:
          pattern: client-*
          merge-multiple: true
          path: files
      - name: Make a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          (cd files && sha256sum --check SHA256SUMS && sha256sum muster-client-* >>SHA256SUMS)
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Muster ${GITHUB_REF_NAME#v}" --notes-file notes.md files/*
