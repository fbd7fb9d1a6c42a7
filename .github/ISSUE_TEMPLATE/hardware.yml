name: Hardware report
description: Tell us whether the library passes its check on your GPUs, Mac or Windows machine.
body:
  - type: textarea
    id: doctor
    attributes:
      label: The doctor's report
      description: >-
        Run `torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2 -m collectives doctor`, or without GPUs
        `python -m collectives doctor`, and paste the report, whether it passes or fails. It
        contains the names and addresses of your hosts, which you may replace.
      render: text
    validations:
      required: true
