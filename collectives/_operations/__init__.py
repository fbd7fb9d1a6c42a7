"""What each operation sends to whom. These functions are the methods of ``Exchange``.

``p2p``              shift, exchange, permute
``ring``             ring_pass
``halo``             halo_exchange, halo_reduce
``neighborhood``     operations along the edges of a topology, and gossip
``collective``       all_gather, gather, scatter, reduce_scatter, all_reduce, all_to_all, broadcast
``same_loss``        the collectives with Megatron's convention for gradients
``collective_call``  the ranks and the arguments of one call of a collective
``algorithms``       builds the collectives from exchanges
``pytrees/``         reduces arguments to tensors whose shapes are known
"""
