"""Executes plans, and diagnoses exchanges that do not complete.

``plan``             which tensors each rank sends and receives in an operation
``messages``         buckets those tensors into tagged messages
``prepared``         caches the messages per plan and input signature
``communicator``     the state of one process group: sequence numbers, transports, failures
``request``          one exchange in flight
``headers``          verifies that peers are in the same exchange before the payload is posted
``order``            the order of exchanges in the backward pass
``rendezvous``       the startup handshake through the store
``registry``         the communicators of this process and their lifetime
``watchdog``         diagnoses stalls and propagates failures
``signals``          makes waits interruptible
``flight_recorder``  the recent exchanges of each rank
"""
