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
          - quickstarts
          - chaos-long
          - race
          - mutations
    uses: ./.github/workflows/stage.yml
    with:
      stage: ${{ matrix.stage }}
