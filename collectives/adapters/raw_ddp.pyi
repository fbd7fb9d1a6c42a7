# Stub for type checkers. At runtime, __init__.py maps this name to the real adapter module.
from adapters.raw_ddp import *  # noqa: F403
