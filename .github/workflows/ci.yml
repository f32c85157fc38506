# Runs the merge gate on every change, and the full check every night and on request.
name: CI

on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    strategy:
      fail-fast: false
      matrix:
        stage:
          - generated
          - build
          - test
          - e2e
          - sdks
          - console
          - tables
          - chaos
          - lint
          - lint-scripts
          - lint-sdks
    uses: ./.github/workflows/stage.yml
    with:
      stage: ${{ matrix.stage }}

  touched:
    if: github.event_name == 'pull_request' || github.event_name == 'push'
    uses: ./.github/workflows/stage.yml
    with:
      stage: touched

  full:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        stage:
          - long
          - sim
          - deployments
          - iceberg
          - laptop
          - quickstarts
          - site
          - chaos-long
          - race
          - mutations
          - targets
    uses: ./.github/workflows/stage.yml
    with:
      stage: ${{ matrix.stage }}

  # The README's commands, including all of `make test`, with the system's bash, make and zsh.
  macos:
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: go.mod
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - uses: hashicorp/setup-terraform@v3
        with:
          terraform_version: "1.11"
          terraform_wrapper: false
      - run: brew install prometheus
      - run: make laptop-test ALL=1

  # The built-in node needs cgroup v1, so this job runs the stage's targets on kind and Docker.
  containers:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade test builds 0.8.0
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: go.mod
      - uses: mamba-org/setup-micromamba@v2
      - name: Prepare the runner
        run: |
          sudo apt-get update -q
          sudo apt-get install -yq --no-install-recommends kcat prometheus
          sudo systemctl stop prometheus # the Compose file publishes its port
          make container-images
          kind create cluster --kubeconfig "$RUNNER_TEMP/kubeconfig" --wait 5m
      # One after the other, because the Compose test compiles without caches here.
      - run: >-
          make --keep-going kubernetes-test compose-test DOCKER_HOST=unix:///var/run/docker.sock
          KUBECONFIG="$RUNNER_TEMP/kubeconfig" LOAD_IMAGE='kind load image-archive'
