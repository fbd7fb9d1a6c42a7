# For type checkers. At run time, __init__.py makes this name lead to the adapter's module.
from adapters.raw_ddp import *  # noqa: F403
