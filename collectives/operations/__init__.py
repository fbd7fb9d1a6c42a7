"""The public operations, defined as functions and exposed as methods of ``Exchange``.

``p2p``           shift, exchange, permute
``ring``          ring_pass
``halo``          halo_exchange, halo_reduce
``neighborhood``  operations along the edges of a topology, and gossip
``collective``    all_gather, gather, scatter, reduce_scatter, all_reduce, all_to_all, broadcast
``steps``         even_steps

They are built from these modules:

``trees``         flattens a pytree into tensors and Python values
``metadata``      exchanges sizes, flags and bytes on the host
``discovery``     describes a pytree to a rank that knows nothing about it
``send``          sends pytrees along a plan
``pending``       the handle of an asynchronous exchange
``participants``  the ranks and the arguments of one call of a collective
``algorithms``    builds the collectives from exchanges
"""
