name: Set up a job
description: Installs Python, restores the pip cache and frees up disk space for the CUDA emulator.
inputs:
  python:
    description: The Python version to install.
    default: "3.14"
  emulator:
    description: Whether the job installs torch's CUDA libraries, which the emulator needs.
    default: "false"
runs:
  using: composite
  steps:
    # GitHub only guarantees 14 GB of disk space. The environments for the pre-merge checks take
    # 13 GB, and pip keeps two copies of each download.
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
        # The CUDA libraries are pinned in environments.mk. Adding it to the cache key means that
        # only the jobs that need those libraries restore the much larger cache.
        cache-dependency-path: |
          pyproject.toml
          constraints.txt
          ${{ inputs.emulator == 'true' && '.ci/environments.mk' || '' }}
