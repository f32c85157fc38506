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
      image: node:26-bookworm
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
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - name: Install Python, Java and Maven, which are too old in Debian
        run: |
          micromamba create -y -q -c conda-forge --override-channels -p /opt/languages \
            "python=$(cat .python-version)" openjdk=25 maven
          echo /opt/languages/bin >>"$GITHUB_PATH"
      - uses: hashicorp/setup-terraform@v3
        with:
          terraform_version: "1.11"
          terraform_wrapper: false
      - run: .ci/run "$STAGE"
