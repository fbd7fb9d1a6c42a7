# Publishes to PyPI when a tag such as v0.1.0 is pushed. For the setup, see docs/releasing.md.
name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.14"
      - run: python -m pip install -c constraints.txt build hatchling twine
      - name: Check that the tag matches the version
        run: |
          version=$(python -m hatchling version)
          if [[ $GITHUB_REF_NAME != "v$version" ]]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but collectives.__version__ is $version."
            exit 1
          fi
      - run: python -m build --no-isolation
      - run: python -m twine check --strict dist/*
      - uses: actions/upload-artifact@v7
        with:
          name: distributions
          path: dist
  checks:
    needs: build
    uses: ./.github/workflows/ci.yml
  nightly:
    needs: build
    uses: ./.github/workflows/nightly.yml
  publish: # This is the only job that can get a PyPI token, and it doesn't run any code from the repository.
    needs: [build, checks, nightly]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: distributions
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
