# Runs `make test-all`, with all the tools that it needs.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test-all:
    uses: ./.github/workflows/pipeline.yml
    with: { full: true }
