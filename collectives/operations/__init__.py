"""The public operations, defined as functions and exposed as methods of ``Exchange``.

``p2p``           shift, exchange, permute
``ring``          ring_pass
``halo``          halo_exchange, halo_reduce
``neighborhood``  operations along the edges of a topology, and gossip
``collective``    all_gather, gather, scatter, reduce_scatter, all_reduce, all_to_all, broadcast
``conjugate``     the collectives with Megatron's convention for gradients
``steps``         even_steps
"""
