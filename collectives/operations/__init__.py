"""The public operations, defined as functions and exposed as methods of ``Exchange``.

``p2p``           shift, exchange, permute
``ring``          ring_pass, ring_fold, ring_scan
``halo``          halo_exchange, halo_reduce
``neighborhood``  operations along the edges of a topology, and gossip
``collective``    all_gather, reduce_scatter, all_reduce, all_to_all, broadcast
``steps``         even_steps
"""
