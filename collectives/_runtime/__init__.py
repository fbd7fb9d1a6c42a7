"""Discovery of the rank, device and process group of the current process.

``context``   defines what an adapter returns
``bind``      validates it against ``torch.distributed``
``launch``    reads the environment variables of torchrun, SLURM, MPI and Kubeflow
``store``     connects to the store at the address that they give
``device``    selects a device
``settings``  reads the ``COLLECTIVES_*`` variables
``timeouts``  limits calls that cannot be interrupted
"""
