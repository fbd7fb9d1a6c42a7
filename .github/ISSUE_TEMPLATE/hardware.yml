name: Hardware report
description: Tell us whether the library passes its self-check on your GPUs, Mac or Windows machine.
body:
  - type: markdown
    attributes:
      value: |
        If you don't have two GPUs, Kaggle's are free. Build a wheel by running `pip wheel --no-deps .` in a clone, and upload it to your notebook as a dataset. Select the "GPU T4 x2" accelerator and run these two cells:

        ```text
        %pip install $(find /kaggle/input -name "torch_collectives-*.whl")
        ```

        ```text
        !torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2 -m collectives doctor
        ```

        The cells are only tested on emulated GPUs, and the notebook needs Python 3.14 or newer. In your own scripts, write `import pytorch_lightning as L`. For mixed precision, use `"16-mixed"`, because the T4 doesn't support bfloat16.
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
