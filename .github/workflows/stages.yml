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
        description: Whether the stages `real` and `life` get k3s from its official releases
        type: boolean
        default: false
      stack:
        description: The directory of cloud-init/stacks that the stage `life` boots
        type: string
        default: ""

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
      - run: .github/scripts/prepare-container
      - uses: mamba-org/setup-micromamba@v2
        if: inputs.arguments == '' || inputs.stack != '' || contains(inputs.arguments, 'terraform') || contains(inputs.arguments, 'other-stores')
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
        run: .github/scripts/choose-k3s target/next-k3s >>"$GITHUB_ENV"
      - name: Download the official k3s for the README's machine
        if: contains(inputs.arguments, 'one-machine')
        run: |
          .github/scripts/download-k3s target/k3s
          mkdir target/k3s/images
          mv target/k3s/k3s-airgap-images-* target/k3s/images/
          echo "MUSTER_LAB_K3S=$PWD/target/k3s/k3s" >>"$GITHUB_ENV"
          echo "MUSTER_LAB_IMAGES=$PWD/target/k3s/images" >>"$GITHUB_ENV"
      - name: Download the official charts and images of the stack
        if: inputs.stack != ''
        env:
          STACK: ${{ inputs.stack }}
        run: |
          apt-get -qq -y --no-install-recommends install skopeo yq
          micromamba create -qy -p "$PWD/target/helm" -c conda-forge kubernetes-helm
          PATH=$PWD/target/helm/bin:$PATH .github/scripts/download-stack "$STACK" target/stack
          echo "MUSTER_LAB_STACK=$STACK" >>"$GITHUB_ENV"
          echo "MUSTER_LAB_STACK_FILES=$PWD/target/stack" >>"$GITHUB_ENV"
      - name: Run the stages
        env:
          ARGUMENTS: ${{ inputs.arguments }}
          MUSTER_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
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
            target/mutants/logs
            tests/fuzz/found
