"""How the adapters follow a Trainer or Fabric.

``state``       reads the rank, the device and the data loaders of a Trainer or Fabric
``callback``    the callback that joins the loss, and drives the next four modules
``safeguards``  keeps ``fit`` from hanging when the ranks differ
``batches``     compares the ranks' numbers of batches
``signals``     defers SIGTERM and SLURM's requeue signal to the end of a batch
``traffic``     logs the traffic
``strategy``    wraps, clips and saves a model with rank-local parts
``internals``   has all private names of Lightning, and the feature that needs each

**The rank.** When an Exchange is first used, it calls ``context`` of its adapter. That finds the
Trainer or Fabric, and ``state.read_context`` reads its ``global_rank`` and ``world_size``.

**The events.** The adapter wraps the module's ``configure_callbacks``, which is the first hook of
each run in each process, and that adds the callback. An adapter that is created later, or whose
module is inside another one, adds the same callback itself. An Exchange joins a run at its first
use in it, through the adapter's ``attach``. From then on, it only reads the step.

**The meetings.** To compare signals, the ranks meet at the start of training, after each training
batch and after each epoch. After a validation, they meet where Lightning would broadcast, because
every rank of a correct program comes there.
"""
