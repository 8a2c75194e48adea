# Runs .ci/run for the other workflows.
name: Pipeline

on:
  workflow_call:
    inputs:
      full:
        description: Run `make test-all` instead of a sample of each sweep
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.full && 360 || 90 }}
    # .ci/run installs Debian packages, mounts file systems and builds the image.
    container:
      image: golang:1.27-bookworm
      # Podman needs the host's cgroups, and a /tmp that is not on OverlayFS. The crash tests and the simulator store their
      # data in /dev/shm, which has only 64 MB by default.
      options: --privileged --init --cgroupns=host --volume /tmp --shm-size=4g
    steps:
      - uses: actions/checkout@v6
        with: { persist-credentials: false, fetch-depth: 0 } # the upgrade test builds the previous release
      - run: |
          git config --global --add safe.directory "$PWD"
          git config --global --add safe.directory "$PWD/.git" # for local clones
          apt-get update -qq && apt-get install -y -qq bzip2
      - uses: mamba-org/setup-micromamba@v2
        with: { micromamba-binary-path: /usr/local/bin/micromamba, init-shell: none }
      - run: .ci/run
        env:
          FULL: ${{ inputs.full && '1' || '' }}
