name: prepare-runner
description: Prepare a GitHub runner for `sudo script/test`.

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v7
      with:
        python-version-file: .python-version
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    - name: Put Python and micromamba on sudo's PATH
      shell: bash
      run: |
        sudo ln -s "$(command -v python3.15)" /usr/local/bin/
        sudo install "$(command -v micromamba)" /usr/local/bin/
    - name: Let the user nobody read the checkout, because some tests run servers as that user
      shell: bash
      run: chmod o+x "$HOME"
    - name: Free disk space, because each lab host has its own copy of the images
      shell: bash
      run: |
        sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift
        df -h /
