"""The second import path of the callback, for pickled modules."""

from adapters.lightning_callback import *  # noqa: F403
