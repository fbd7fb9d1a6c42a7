name: Bug report
description: Report an error, a hang, a wrong result or a slow exchange.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: docs/troubleshooting.md explains the most common error messages.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: >-
        Include the error messages and warnings from all ranks. If you can, rerun with
        `COLLECTIVES_FULL_TRACEBACK=on`, so that the tracebacks include this library's frames.
    validations:
      required: true
  - type: textarea
    id: script
    attributes:
      label: A script that shows it
      description: >-
        Add the command that starts it. If you can, use `collectives.testing.simulate`,
        which runs any number of ranks in one process.
      render: python
  - type: textarea
    id: doctor
    attributes:
      label: The doctor's report
      description: >-
        Run the doctor in place of your script, so that it checks your GPUs, for example with
        `torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2 -m collectives doctor`. It takes under a minute.
        The report contains the names and addresses of your hosts, which you may replace.
      render: text
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Other versions
      description: >-
        The report lists torch and your GPUs. Add the versions of Lightning or transformers if you
        use them, and for a problem on GPUs the output of `nvidia-smi`.
      render: text
