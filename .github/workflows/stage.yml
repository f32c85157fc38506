# Runs one stage of .ci/run.
name: Stage

on:
  workflow_call:
    inputs:
      stage:
        required: true
        type: string

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The checks install Debian packages. They mount small disks and create network namespaces.
    container:
      image: node:20-bookworm
      options: --privileged --init
    env:
      CI_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
      STAGE: ${{ inputs.stage }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests build earlier releases
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: go.mod
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -q
          apt-get install -yq --no-install-recommends python3-venv
      - uses: mamba-org/setup-micromamba@v2
      - uses: hashicorp/setup-terraform@v3
        with:
          terraform_version: "1.11"
          terraform_wrapper: false
      - run: .ci/run "$STAGE"
