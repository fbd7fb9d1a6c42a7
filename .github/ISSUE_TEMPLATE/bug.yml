name: Bug report
description: Report an error, a hang, a wrong result or a slow exchange.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Before filing, check docs/errors.md for common errors, docs/hangs.md for hangs, and docs/wrong_results.md for wrong results.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: >-
        Include the error messages and warnings from all ranks. If you can, rerun with
        `COLLECTIVES_FULL_TRACEBACK=1`, so that the tracebacks include this library's frames.
    validations:
      required: true
  - type: textarea
    id: script
    attributes:
      label: Script to reproduce the problem
      description: >-
        Include the command you use to launch it. If you can, use `collectives.testing.simulate`,
        which runs any number of ranks in a single process.
      render: python
  - type: textarea
    id: doctor
    attributes:
      label: Output of the doctor command
      description: >-
        Launch our diagnostic tool the same way you launch your script, so that it checks your GPUs. For example, run
        `torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2 -m collectives doctor`. It takes under a minute.
        The output includes your hostnames and IP addresses, so feel free to redact them.
      render: text
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Other versions
      description: >-
        The doctor already reports your PyTorch version and GPUs. If you use Lightning or transformers,
        add their versions here. For GPU problems, also include the output of `nvidia-smi`.
      render: text
