"""Provides the framework-independent training loop support that the adapters build on.

``job``             creates and destroys the default process group
``tracker``         joins the loss, ends each step and reports exceptions to the other ranks
``traffic_report``  measures exchange traffic and finds the straggler
``coordination``    compares small values across ranks between steps
``ddp``             finds the tensors that DDP syncs, and checks that every rank has the same ones
``initial_values``  detects per-rank weights and buffers that DDP would overwrite
"""
