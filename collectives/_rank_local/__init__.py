"""Models whose ranks have different parameters. Start in ``local_parts``.

``local_parts``  ``rank_local``, ``independent_replicas`` and ``RankLocalParameters``
``state``        what a marked module keeps, and its hooks. The adapters drive this
``selection``    finds the local tensors, and puts them on DDP's ignore list
``run``          divides each of their gradients by the number of parts as it is accumulated
``gradients``    the averaging, the norm and the scaler
``first_batch``  checks that the ranks get the samples that they need
``weights``      follows which part a module holds, through its state dicts
``saving``       saves and loads the objects of a training job
``entries``      converts between the parts and the whole model
``checkpoint``   the way of the entries to the file and back
``origin``       the note that says whose part a state dict is

This package knows only torch. ``adapters/_lightning/strategy.py`` connects it to Lightning.
"""
