"""Executes plans, and explains exchanges that do not complete. See ``docs/inside.md``.

Each module imports only those above it:

``plan``          which tensors each rank sends and receives in an operation
``diagnosis``     says in the user's terms why two exchanges do not match
``description``   what the ranks must agree on, in readable form
``envelope``      the message with which two ranks begin every exchange
``messages``      groups the tensors of a plan by peer, and small ones into buckets
``order``         the order of exchanges in the backward pass
``rendezvous``    the startup handshake through the store
``watchdog``      explains stalls, and shares the cause of a failure
``communicator``  the state of one process group: transports, progress and failure
``call``          a plan specialized to its tensors, and cached
``flow``          which tensors of a collective get a gradient
``request``       one exchange in flight
``signals``       makes waits interruptible by Ctrl-C
``registry``      the communicators of this process and their lifetime
"""
