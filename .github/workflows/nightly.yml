name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

# A job may take 340 minutes. Work that can take longer is divided into shares.
jobs:
  stages:
    strategy:
      fail-fast: false
      matrix:
        stages: [life, one-machine, "deny,store", other-stores, windows, "lab,lab-rest", sim-full, deliver, "qemu,pxe", golden, terraform, cgroup2, selinux, mutants, fuzz]
    uses: ./.github/workflows/stages.yml
    with:
      arguments: --only packages,${{ matrix.stages }}
      nightly: true
      released: ${{ contains(matrix.stages, 'lab') || matrix.stages == 'deliver' }}
      official-k3s: ${{ matrix.stages == 'life' }}

  stacks:
    strategy:
      fail-fast: false
      matrix:
        stack: [metallb-longhorn, cilium, kube-vip-postgres]
    uses: ./.github/workflows/stages.yml
    with:
      arguments: --only packages,life
      nightly: true
      official-k3s: true
      stack: ${{ matrix.stack }}

  # On a real k3s, scenarios run one at a time. A share has about 25, which leaves ten minutes for each after the builds.
  real:
    strategy:
      fail-fast: false
      matrix:
        share: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12]
    uses: ./.github/workflows/stages.yml
    with:
      arguments: --only packages,real --share ${{ matrix.share }}/12
      nightly: true
      released: true
      official-k3s: true

  long:
    strategy:
      fail-fast: false
      matrix:
        stage: [lab-long, sim-fresh]
        share: [1, 2, 3, 4]
    uses: ./.github/workflows/stages.yml
    with:
      arguments: --only packages,${{ matrix.stage }} --share ${{ matrix.share }}/4
      nightly: true
      released: ${{ matrix.stage == 'lab-long' }}
