"""Executes plans, and explains exchanges that do not complete. See ``docs/inside.md``.

An exchange that goes well uses these modules:

``endpoint``      the state of one Exchange: its settings, its process group and its cached calls
``plan``          which tensors a rank sends and receives in an operation
``call``          a plan specialized to its tensors, and cached
``messages``      groups the tensors of a call by peer, and small ones into buckets
``request``       one exchange in flight
``envelope``      the message with which two ranks begin every exchange
``description``   what the ranks must agree on, in readable form
``order``         the order of exchanges in the backward pass
``flow``          which tensors of a collective get a gradient
``statistics``    counts traffic and waiting
``capture``       which exchanges a CUDA graph may record
``communicator``  the state of one process group: transports, progress and failure

These start and end a process group's communication, and explain what went wrong:

``registry``      the communicators of this process and their lifetime
``rendezvous``    the startup handshake through the store
``store``         notices that the store has stopped answering
``progress``      what a rank has done, and what it is waiting for
``heartbeat``     asks the peers whom they are waiting for, and tells them of a failure
``watchdog``      explains stalls, and shares the cause of a failure
``diagnosis``     says in the user's terms why two exchanges do not match
``signals``       makes waits interruptible by Ctrl-C
"""
