name: Documentation
on:
  push:
    branches: [main]
  workflow_dispatch:
permissions:
  contents: read
concurrency:
  group: pages
env:
  CPU_TORCH: "1" # See .ci/environments.mk.
jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: make docs
      - uses: actions/upload-pages-artifact@v5
        with:
          path: docs/_build
  pages: # Deploying fails until Pages is set up. See docs/releasing.md.
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      pages: read
    outputs:
      source: ${{ steps.check.outputs.source }}
    steps:
      - name: Check whether Pages is set up
        id: check
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          source=$(gh api "repos/$GITHUB_REPOSITORY/pages" --jq .build_type) || source=none
          echo "source=$source" >> "$GITHUB_OUTPUT"
          if [[ $source != workflow ]]; then
            echo "::notice::To publish the documentation, set the source for Pages to GitHub Actions."
          fi
  deploy:
    needs: [build, pages]
    if: needs.pages.outputs.source == 'workflow'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v5
