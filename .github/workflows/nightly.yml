name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  stages:
    strategy:
      fail-fast: false
      matrix:
        stages: [real, lab-long, sim-fresh, "deny,store", other-stores, windows, "lab,lab-rest,deliver", "qemu,pxe", golden, terraform, cgroup2]
    uses: ./.github/workflows/stages.yml
    with:
      arguments: --only packages,${{ matrix.stages }}
      nightly: true
      released: ${{ contains(matrix.stages, 'lab') || matrix.stages == 'real' }}
      official-k3s: ${{ matrix.stages == 'real' }}
