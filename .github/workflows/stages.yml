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
      official-k3s:
        description: Whether the stage `real` gets k3s from its official releases
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 340
    container:
      # The guests of the nightly stages run Debian 12, and a program that was linked with the runner's newer glibc would not start there.
      image: rust:1.95-bookworm
      # The lab makes namespaces, mounts and cgroups, and leaves ended hosts to the init process.
      options: --privileged --cgroupns=host --init
      volumes:
        # The hosts' overlays cannot be on the container's own overlay.
        - /var/lib/muster-lab
        - /var/cache/muster-lab
        # The lab loads the modules that its hosts need.
        - /lib/modules:/lib/modules:ro
        # The container's own /dev gets no new loop devices, and its /dev/shm is too small for the databases.
        - /dev:/dev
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
          apt-get -qq -y --no-install-recommends install python3-venv
      - uses: mamba-org/setup-micromamba@v2
        if: contains(inputs.arguments, 'terraform') || contains(inputs.arguments, 'other-stores')
        with:
          init-shell: none
      - uses: actions/cache@v5
        if: inputs.released
        with:
          path: target/released
          key: released-${{ runner.arch }}-${{ hashFiles('tests/releases') }}
      - name: Build the released programs
        if: inputs.released
        run: tests/scripts/build-released target/released
      - name: Choose the releases of k3s
        if: inputs.official-k3s
        env:
          RELEASES: https://github.com/k3s-io/k3s/releases/download
          CHANNELS: https://update.k3s.io/v1-release/channels
        run: |
          # The lab downloads Muster's default release itself, and checks it against the built-in checksum.
          echo "MUSTER_LAB_K3S=$RELEASES" >>"$GITHUB_ENV"
          # Upgrades go to the next minor release. Its channel redirects to the newest patch.
          minor=$(sed -n 's/^| .k3s\.version. | ."v1\.\([0-9]*\)\..*/\1/p' docs/settings.md)
          channel=v1.$((${minor:?} + 1))
          page=$(curl -sSL --retry 3 -o /dev/null -w '%{url_effective}' "$CHANNELS/$channel")
          next=${page##*/}
          if [[ $next != "$channel".* ]]; then
            echo "::warning::k3s has no release in the channel $channel, so upgrades are not tested."
            exit 0
          fi
          mkdir -p target/next-k3s
          cd target/next-k3s
          curl -fsSL --retry 3 -O "$RELEASES/$next/k3s" -O "$RELEASES/$next/sha256sum-amd64.txt" \
            -O "$RELEASES/$next/k3s-airgap-images-amd64.tar.zst"
          sha256sum --check --ignore-missing sha256sum-amd64.txt
          chmod +x k3s
          echo "MUSTER_LAB_NEXT_K3S=$PWD/k3s" >>"$GITHUB_ENV"
      - name: Run the stages
        env:
          ARGUMENTS: ${{ inputs.arguments }}
          MUSTER_NIGHTLY: ${{ inputs.nightly && '1' || '' }}
        run: |
          read -r -a arguments <<<"$ARGUMENTS"
          MUSTER_RELEASED=$PWD/target/released .ci/run "${arguments[@]}"
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: logs-${{ job.container.id }}
          path: |
            target/test-logs
            target/lab-logs
