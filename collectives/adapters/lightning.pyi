# Stub for type checkers. At runtime, __init__.py maps this name to the real adapter module.
from adapters.lightning import *  # noqa: F403
