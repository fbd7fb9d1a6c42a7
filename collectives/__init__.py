"""Neighbor exchange for PyTorch: ranks hand tensors to their neighbors, and gradients come back.

The library in seven levels; each imports only what stands below it::

    testing  nn  compat  tools     on top: simulate(), ready-made layers, other names, commands
    exchange                       class Exchange: what users hold; lists its operations
    operations                     what can I call? plain functions, one module a family
    autograd                       the one differentiable exchange, eager and compiled
    engine                         from a plan to messages that have arrived; who is stuck, and why
    topology  transport  runtime   who is whose neighbor; how bytes move; which rank am I
    errors  common                 what can go wrong; settings and small things

The life of ``exchange.shift(x)``: ``operations/p2p.py`` makes a plan (who sends what to whom),
``autograd/communicate.py`` makes it differentiable, ``engine/communicator.py`` posts its messages
and waits for them, ``transport/`` moves the bytes. Backward is the same with the plan reversed.
"""

from . import errors as errors
from .exchange import Exchange as Exchange
from .operations.p2p import Received as Received
from .operations.pending import Pending as Pending
from .operations.steps import even_steps as even_steps
from .runtime.context import Adapter as Adapter
from .runtime.context import Context as Context
from .topology import Graph as Graph
from .topology import Mesh as Mesh
from .topology import Ring as Ring
from .topology import Schedule as Schedule
