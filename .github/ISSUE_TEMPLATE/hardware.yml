name: Hardware report
description: Tell us whether the library passes its self-check on your GPUs, Mac or Windows machine.
body:
  - type: textarea
    id: doctor
    attributes:
      label: Output of the doctor command
      description: >-
        Run `torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2 -m collectives doctor`
        (or `python -m collectives doctor` if you don't have GPUs) and paste the output, whether it passes or fails.
        It includes your hostnames and IP addresses, so feel free to redact them.
      render: text
    validations:
      required: true
