"""Starts and ends the communication of a process group, and explains what went wrong.

``connection``  the transports of one process group, and its failure
``rendezvous``  the startup handshake through the store
``store``       notices that the store has stopped answering
``progress``    what a rank has done, and what it is waiting for
``heartbeat``   asks the peers whom they are waiting for, and tells them of a failure
``watchdog``    explains stalls, and shares the cause of a failure
"""
