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
      description: Include the error messages and warnings of all ranks.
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
      label: Output of `python -m collectives doctor`
      description: >-
        If a launcher starts your job, run the doctor in place of your script, for example with
        `torchrun --nproc-per-node 2 -m collectives doctor`. The output contains the names and
        addresses of your hosts, which you may replace.
      render: text
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions and hardware
      description: >-
        Paste the output of `python -m torch.utils.collect_env`. It lists your GPUs, and the
        versions of torch and of this library. Add those of Lightning or transformers if you use them.
      render: text
    validations:
      required: true
