name: make
description: Run a make target with cached dependencies, and upload the CI report.
inputs:
  target:
    description: The make target.
    required: true
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      with:
        init-shell: none
        generate-run-shell: false
    - name: Cache the dependencies
      id: dependencies
      uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
      with:
        path: |
          .venv
          ~/.cache/cfs/dist
        key: bookworm-${{ runner.arch }}-${{ inputs.target }}-${{ hashFiles('*.lock', 'tests/*/*.lock', 'deploy/*.lock') }}
    - name: Cache the crates and the engine's build
      uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
      with:
        path: |
          ~/.cargo/registry
          engine/target
        key: cargo-bookworm-${{ runner.arch }}-${{ inputs.target }}-${{ hashFiles('engine/Cargo.lock') }}
    - name: Restore the measurements of earlier runs
      uses: actions/cache/restore@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
      with:
        path: build/ci/history.json
        key: history/${{ inputs.target }}/${{ github.run_id }}-${{ github.run_attempt }}
        restore-keys: history/${{ inputs.target }}/
    - run: make ci
      shell: bash
      env:
        TARGET: ${{ inputs.target }}
        CACHE_HIT: ${{ steps.dependencies.outputs.cache-hit == 'true' }}
    - name: Save the measurements, also of a failed run
      if: ${{ !cancelled() }}
      uses: actions/cache/save@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
      with:
        path: build/ci/history.json
        key: history/${{ inputs.target }}/${{ github.run_id }}-${{ github.run_attempt }}
    - if: ${{ !cancelled() }}
      uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
      with:
        name: report-${{ inputs.target }}-${{ github.run_attempt }}
        path: |
          build/ci
          build/performance.md
          build/soak.html
