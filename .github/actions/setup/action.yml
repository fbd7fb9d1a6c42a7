name: Set up a job
description: Installs Python, restores pip's downloads, and makes room for the CUDA emulator.
inputs:
  python:
    description: The version of Python.
    default: "3.11"
  emulator:
    description: Whether the job installs torch's CUDA libraries, which the emulator needs.
    default: "false"
runs:
  using: composite
  steps:
    # GitHub promises 14 GB. The gate's environments take 9 GB, and pip holds each download twice.
    - name: Free disk space
      if: inputs.emulator == 'true'
      shell: bash
      run: |
        sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet
        df -h .
    - uses: actions/setup-python@v7
      with:
        python-version: ${{ inputs.python }}
        cache: pip
        # The Makefile pins the CUDA libraries. Only the jobs that need them share their large cache.
        cache-dependency-path: |
          pyproject.toml
          constraints.txt
          ${{ inputs.emulator == 'true' && 'Makefile' || '' }}
