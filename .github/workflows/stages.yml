# Runs stages of tests/run for the other workflows.
name: stages

on:
  workflow_call:
    inputs:
      arguments:
        description: Arguments for tests/run, such as --only packages,store
        type: string
        default: ""
      nightly:
        description: Whether to run the long form of each stage
        type: boolean
        default: false
      released:
        description: Whether the stages need the released programs, for the mixed-version scenarios
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 340
    container:
      # The lab's hosts run Debian 12, and a program that was linked with the runner's newer glibc would not start there.
      image: rust:1.95-bookworm
      # The lab makes namespaces, mounts and cgroups, and leaves ended hosts to the init process.
      options: --privileged --cgroupns=host --init
      volumes:
        # The hosts' overlays cannot be on the container's own overlay.
        - /var/lib/muster-lab
        - /var/cache/muster-lab
        - /lib/modules:/lib/modules:ro
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          # The released commits are built from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get -qq update
          apt-get -qq -y --no-install-recommends install kmod python3-venv
          # The lab's hosts cannot load modules themselves.
          modprobe --all overlay br_netfilter nf_conntrack vxlan
      - uses: actions/cache@v5
        if: inputs.released
        with:
          path: target/released
          key: released-${{ runner.arch }}-${{ hashFiles('tests/releases') }}
      - name: Build the released programs
        if: inputs.released
        run: tests/scripts/build-released target/released
      - name: Run the stages
        env:
          ARGUMENTS: ${{ inputs.arguments }}
          MUSTER_NIGHTLY: ${{ inputs.nightly && '1' || '' }}
        run: |
          read -r -a arguments <<<"$ARGUMENTS"
          MUSTER_RELEASED=$PWD/target/released .ci/run "${arguments[@]}"
