"""Discovers the rank, device and process group of the current process.

``context``           defines the ``Context`` that an adapter returns
``process_group``     selects the process group, and validates the context against it
``launch``            reads the environment variables set by torchrun, SLURM, MPI and Kubeflow
``store_setup``       connects to the rendezvous store
``node``              identifies this node, and resolves hostnames
``device_selection``  selects a device
``settings``          reads the ``COLLECTIVES_*`` environment variables
``polling``           paces the loops that wait for another rank
``timeouts``          adds timeouts to blocking calls that can't be interrupted
"""
